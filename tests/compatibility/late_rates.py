"""One application with a rate, for a release and for the working tree. As a program, it is the old node."""

import asyncio
import sys

from actorkit import ActorSystem, Limit, Rule, Run, SystemSettings, step, workflow
from actorkit.cluster.settings import ClusterSettings
from actorkit.workflow.settings import WorkflowSettings

SETTINGS = SystemSettings(
    cluster=ClusterSettings(lease_s=600, patience_s=600), workflows=WorkflowSettings(stop_timeout_s=0)
)
NAMES = ["rate-0", "rate-1", "rate-2", "rate-3"]
"""Each of two shards has some of these limits."""
LIMITS = {name: Limit(name, total=Rule(per_second=1000)) for name in NAMES}
STARTS: list[str] = []


@step
async def rated_call(label: str) -> None:
    """Ends only on the old node."""
    STARTS.append(label)
    if __name__ != "__main__":
        await asyncio.Event().wait()


@workflow
async def rated_mail(run: Run, limit: str) -> None:
    async with LIMITS[limit](run):
        await rated_call(run.id)


async def main():
    async with ActorSystem(sys.argv[1], name="old", settings=SETTINGS) as system:
        await system.served()
        print("ready", flush=True)
        await asyncio.to_thread(sys.stdin.read)


if __name__ == "__main__":
    asyncio.run(main())
