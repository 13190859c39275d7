"""DBOS: a client enqueues a workflow without steps, which is the job with the fewest writes."""

import asyncio
import os
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from dbos import DBOS, DBOSClient

from bench.compare.programs.harness import run_tuned, serve
from bench.compare.programs.job_queue import JobControl, JobQueue, read_settings, report_start

NAME = "compare"
SETTINGS = read_settings()
CONFIG = {"name": NAME, "application_version": "1", "enable_otlp": False, "log_level": "WARNING"}


@DBOS.workflow(name="empty")
def empty(number: int) -> int:
    return report_start(number)


@DBOS.workflow(name="empty_async")
async def empty_async(number: int) -> int:
    return report_start(number)


def launch(database: str) -> None:
    own = {"system_database_url": database, "sys_db_pool_size": SETTINGS["pool_size"], "executor_id": str(os.getpid())}
    DBOS(config=CONFIG | own)
    DBOS.launch()


def create_queue(database: str) -> None:
    launch(database)
    DBOS.register_queue(NAME, polling_interval_sec=SETTINGS["polling_s"])
    DBOS.destroy()


@asynccontextmanager
async def start(database: str) -> AsyncIterator[JobQueue]:
    await asyncio.to_thread(create_queue, database)
    client = DBOSClient(
        system_database_url=database, system_database_pool_size=SETTINGS["pool_size"], application_name=NAME
    )
    options = {"queue_name": NAME, "workflow_name": "empty_async" if SETTINGS["async"] else "empty"}
    ids_only = {"load_input": False, "load_output": False}

    async def enqueue(number: int) -> None:
        await client.enqueue_async(options | {"workflow_id": str(number)}, number)

    async def has_unfinished() -> bool:
        return bool(await client.list_queued_workflows_async(limit=1, **ids_only))

    async def succeeded() -> list[int]:
        return [int(run.workflow_id) for run in await client.list_workflows_async(status="SUCCESS", **ids_only)]

    yield JobQueue(enqueue, has_unfinished, succeeded, ["dbos", "psycopg"])
    client.destroy()


async def work(database: str) -> None:
    launch(database)
    print("serves", flush=True)
    await asyncio.Event().wait()


if __name__ == "__main__":
    if sys.argv[1] == "worker":
        run_tuned(work(sys.argv[2]))
    else:
        serve(start, front_end=None, control=JobControl)
