"""Temporal's workflow. It has its own file, because the sandbox imports that file again for each run."""

from datetime import timedelta

from temporalio import activity, workflow

ACTIVITY_TIMEOUT_S = 10


@activity.defn
async def plus_one(number: int) -> int:
    return number + 1


@workflow.defn
class ThreeSteps:
    @workflow.run
    async def run(self, number: int) -> int:
        timeout = timedelta(seconds=ACTIVITY_TIMEOUT_S)
        for _ in range(3):
            number = await workflow.execute_activity(plus_one, number, start_to_close_timeout=timeout)
        return number
