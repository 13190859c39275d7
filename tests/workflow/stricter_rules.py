"""Runs that replay rules 5 and 6 treat differently: ``python stricter_rules.py JOURNAL start|finish``."""

import asyncio
import json
import sys
from contextlib import suppress

from actorkit import ActorSystem, Rejected, Run, step, workflow

effects = []


@step
async def act(name: str) -> str:
    effects.append(name)
    return name


async def reject():
    raise Rejected("no")


@step
async def pay_shares() -> str:
    async with asyncio.TaskGroup() as group:
        group.create_task(reject())
    return "paid"


@workflow
async def drops(run: Run) -> None:
    act("charged")
    await run.wait(bool)
    await act("shipped")


@workflow
async def bill(run: Run) -> None:
    await act("billed")


@workflow
async def reuses(run: Run, is_first: bool = True) -> None:
    if not is_first:
        await run.wait(bool)
    await run.get(bill, run.id)()
    if is_first:
        run.again(reuses, is_first=False)


@workflow
async def splits(run: Run) -> None:
    await run.wait(bool)
    await run.do(pay_shares(), undo=act)


@workflow
async def child(run: Run) -> None:
    await run.wait(bool)


@workflow
async def abandons(run: Run) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(0):
            await run.get(child, run.id).start()
    await run.wait(bool)
    await act("went on")


async def rested(run):
    """Return the run's phase once it needs a signal or an operator, or has ended."""
    while True:
        status = await run.status()
        if status.phase != "running" and (status.phase != "waiting" or status.waiting_for == ("signal bool",)):
            return status.phase
        await asyncio.sleep(0.01)


async def main(journal, part):
    async with ActorSystem(journal, shards=2) as system, asyncio.timeout(60):
        phases = {}
        for each in (drops, reuses, splits, abandons):
            run = system.get(each, "r")
            if part == "start":
                await run.start()
            else:
                with suppress(Rejected):
                    await run.signal(True)
                    await run.resume()
            phases[each.name] = await rested(run)
    print(json.dumps([sorted(effects), phases]))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
