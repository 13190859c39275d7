"""Temporal: a client and a worker in one process, and a workflow of three activities.

They are ordinary activities, because local activities do not store each result before the next one starts.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from temporalio.client import Client
from temporalio.worker import PollerBehaviorAutoscaling, Worker

from bench.compare.programs.harness import Program, serve
from bench.compare.programs.temporal_definition import ACTIVITY_TIMEOUT_S, ThreeSteps, plus_one

QUEUE = "compare"


@asynccontextmanager
async def start(server: str) -> AsyncIterator[Program]:
    client = await Client.connect(server)

    async def call(key: int, number: int) -> None:
        result = await client.execute_workflow(
            ThreeSteps.run, number, id=str(key), task_queue=QUEUE, request_eager_start=True
        )
        assert result == number + 3

    async def stored() -> dict[int, int]:
        """The listing lags behind the histories, so it is read until it stops changing."""
        runs: dict[int, int] = {}
        for _ in range(30):
            before = runs
            runs = {int(run.id): 1 async for run in client.list_workflows("ExecutionStatus = 'Completed'")}
            if runs == before:
                break
            await asyncio.sleep(1)
        return runs

    async with Worker(
        client,
        task_queue=QUEUE,
        workflows=[ThreeSteps],
        activities=[plus_one],
        workflow_task_poller_behavior=PollerBehaviorAutoscaling(),
        activity_task_poller_behavior=PollerBehaviorAutoscaling(),
    ):
        settings = {"pollers": "autoscaling", "request_eager_start": True, "activity_timeout_s": ACTIVITY_TIMEOUT_S}
        yield Program(call, stored, packages=["temporalio"], settings=settings)


if __name__ == "__main__":
    serve(start)
