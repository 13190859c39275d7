"""One application for release 0.2.0 and for the working tree, in which a step gains ``on=`` and another progress.

As a program, it is the old node. For each run id on standard input, it prints that run's status.
"""

import asyncio
import sys

import msgspec

import actorkit
from actorkit import ActorSystem, Run, SystemSettings, step, step_key, workflow
from actorkit.cluster.settings import ClusterSettings
from actorkit.persistence.settings import PersistenceSettings
from actorkit.workflow.settings import WorkflowSettings

IS_OLD = not hasattr(actorkit, "Workers")
POOL, SHARDS = "rolling-pool", 2
SETTINGS = SystemSettings(
    cluster=ClusterSettings(lease_s=600, patience_s=600),
    persistence=PersistenceSettings(deadline_default_s=60),
    workflows=WorkflowSettings(stop_timeout_s=0.1),
)


@step(**{} if IS_OLD else {"on": actorkit.Workers(POOL)})
async def rolling_encode(part: str) -> str:
    if IS_OLD and part == "second":
        raise OSError(step_key())  # The run stays open, and its status shows the key.
    return "old" if IS_OLD else step_key()


@step
async def rolling_count() -> str:
    if not IS_OLD:
        actorkit.progress("half counted")
        await asyncio.Event().wait()
    return "old"


@workflow
async def rolling(run: Run, counts: bool = False) -> list[str]:
    return [await rolling_count()] if counts else [await rolling_encode("first"), await rolling_encode("second")]


async def main():
    async with ActorSystem(sys.argv[1], name="old", shards=SHARDS, settings=SETTINGS) as system:
        await system.served()
        print("ready", flush=True)
        while id := (await asyncio.to_thread(sys.stdin.readline)).strip():
            print("status", msgspec.json.encode(await system.get(rolling, id).status()).decode(), flush=True)


if __name__ == "__main__":
    asyncio.run(main())
