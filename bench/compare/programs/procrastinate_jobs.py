"""procrastinate: an asynchronous task, deferred one job at a time."""

import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from procrastinate import App, PsycopgConnector
from psycopg_pool import AsyncConnectionPool

from bench.compare.programs.harness import run_tuned, serve
from bench.compare.programs.job_queue import JobControl, JobQueue, read_settings, report_start

SETTINGS = read_settings()
UNFINISHED = "SELECT 1 FROM procrastinate_jobs WHERE status IN ('todo', 'doing') LIMIT 1"


async def empty(number: int) -> int:
    return report_start(number)


def make_pool(**options: Any) -> AsyncConnectionPool:
    """Saves three round trips per statement: the check of the connection, BEGIN and COMMIT."""
    return AsyncConnectionPool(**options | {"check": None, "configure": lambda each: each.set_autocommit(True)})


def make_app(database: str) -> App:
    app = App(connector=PsycopgConnector(pool_factory=make_pool, conninfo=database, min_size=SETTINGS["pool_size"]))
    app.task(name="empty")(empty)
    return app


@asynccontextmanager
async def start(database: str) -> AsyncIterator[JobQueue]:
    async with make_app(database).open_async() as app:
        await app.schema_manager.apply_schema_async()

        async def enqueue(number: int) -> None:
            await app.tasks["empty"].defer_async(number=number)

        async def has_unfinished() -> bool:
            return bool(await app.connector.execute_query_all_async(UNFINISHED))

        async def succeeded() -> list[int]:
            return [job.task_kwargs["number"] for job in await app.job_manager.list_jobs_async(status="succeeded")]

        yield JobQueue(enqueue, has_unfinished, succeeded, ["procrastinate", "psycopg"])


async def work(database: str) -> None:
    async with make_app(database).open_async() as app:
        print("serves", flush=True)
        await app.run_worker_async(
            concurrency=SETTINGS["concurrency"],
            listen_notify=SETTINGS["listen_notify"],
            fetch_job_polling_interval=SETTINGS["polling_s"],
        )


if __name__ == "__main__":
    if sys.argv[1] == "worker":
        run_tuned(work(sys.argv[2]))
    else:
        serve(start, front_end=None, control=JobControl)
