"""A run that waits for a signal, for release 0.3.0 and for the working tree. As a program, it is the old node."""

import asyncio
import sys
from dataclasses import dataclass

from actorkit import ActorSystem, Run, current_context, workflow


@dataclass
class Approval:
    by: str


@workflow
async def approved_order(run: Run, cents: int) -> str:
    approval = await run.wait(Approval, about=cents)
    return f"{cents} for {current_context()['user']} by {approval.by}"


async def main():
    async with ActorSystem(sys.argv[1], name="old", shards=4) as system:
        await system.served()
        print("ready", flush=True)
        await asyncio.to_thread(sys.stdin.read)


if __name__ == "__main__":
    asyncio.run(main())
