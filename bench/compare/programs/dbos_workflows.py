"""DBOS: an asynchronous workflow of three steps, called directly, which is faster than through a queue."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from dbos import DBOS, SetWorkflowID

from bench.compare.programs.harness import Program, serve

SETTINGS = {"sys_db_pool_size": 20, "enable_otlp": False, "log_level": "WARNING"}


@DBOS.step()
async def plus_one(number: int) -> int:
    return number + 1


@DBOS.workflow()
async def three_steps(number: int) -> int:
    return await plus_one(await plus_one(await plus_one(number)))


async def call(key: int, number: int) -> None:
    with SetWorkflowID(str(key)):
        assert await three_steps(number) == number + 3


async def stored() -> dict[int, int]:
    runs = await DBOS.list_workflows_async(status="SUCCESS", load_input=False, load_output=False)
    return {int(run.workflow_id): 1 for run in runs}


@asynccontextmanager
async def start(database: str) -> AsyncIterator[Program]:
    DBOS(config={"name": "compare", "system_database_url": database, **SETTINGS})
    DBOS.launch()
    yield Program(call, stored, packages=["dbos", "psycopg"], settings=SETTINGS)
    DBOS.destroy()


if __name__ == "__main__":
    serve(start)
