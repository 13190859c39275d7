"""One application with a limit and a pool, for a release and for the working tree.

As a program, it is the old node. Each line of its input is a JSON list: the name of a function here, and its arguments.
"""

import asyncio
import json
import sys

from actorkit import ActorSystem, Limit, Rule, Run, SystemSettings, Workers, step, workflow
from actorkit.cluster.settings import ClusterSettings
from actorkit.persistence.settings import PersistenceSettings
from actorkit.workflow.settings import WorkflowSettings

SHARDS = 2


class Patient(ClusterSettings, frozen=True):
    """This file also runs on releases, which lack the helper ``tuned``."""

    patience_s = 600


SETTINGS = SystemSettings(
    cluster=Patient(lease_s=600),
    persistence=PersistenceSettings(deadline_default_s=60),
    workflows=WorkflowSettings(stop_timeout_s=0.1, pools="workers"),
)
NAMES = ["queue-0", "queue-1", "queue-2", "queue-3"]
"""Each shard has some of these limits and some of these pools."""
LIMITS = {name: Limit(name, total=Rule(at_once=1)) for name in NAMES}
EFFECTS: list[str] = []


async def note(label: str) -> None:
    EFFECTS.append(label)


LOCAL = step(name="queued_note")(note)
POOLED = {name: step(name=f"queued_note_{number}", on=Workers(name))(note) for number, name in enumerate(NAMES)}


async def pass_through(run: Run, kind: str, name: str, label: str) -> None:
    if kind == "pool":
        await POOLED[name](label)
        return
    async with LIMITS[name](run):
        await LOCAL(label)


@workflow
async def queued_mail(run: Run, kind: str, name: str) -> None:
    await pass_through(run, kind, name, f"queued_mail/{run.id}")


@workflow
async def queued_bill(run: Run, kind: str, name: str) -> None:
    await pass_through(run, kind, name, f"queued_bill/{run.id}")


async def pause(system):
    await system.pause(queued_mail)


async def resume(system):
    await system.resume(queued_mail)


async def effects(system):
    return EFFECTS


async def main():
    async with ActorSystem(sys.argv[1], name="old", shards=SHARDS, settings=SETTINGS) as system:
        await system.served()
        print("ready", flush=True)
        while line := await asyncio.to_thread(sys.stdin.readline):
            name, *arguments = json.loads(line)
            print("reply", json.dumps(await globals()[name](system, *arguments)), flush=True)


if __name__ == "__main__":
    asyncio.run(main())
