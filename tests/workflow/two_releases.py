"""A program that releases and the working tree all run: ``python two_releases.py JOURNAL start|signal|finish``."""

import asyncio
import json
import sys
from contextlib import suppress
from dataclasses import dataclass

from actorkit import ActorSystem, Rejected, Run, step, workflow

effects = []


@dataclass
class Go:
    name: str


@step
async def act(name: str) -> str:
    effects.append(name)
    return name


@step(attempts=2)
async def fail() -> None:
    raise OSError("503")


@workflow
async def child(run: Run) -> None:
    raise Rejected("no")


@workflow
async def compensates_a_child(run: Run) -> None:
    """Rules 1 compensate a rejected child, rules 2 do not."""

    async def undo() -> None:
        await act("child compensated")
        await run.wait(Go)

    await run.do(act("first"), undo=undo())
    await run.do(run.get(child, run.id)(), undo=act("refund"))


@workflow
async def waits_again(run: Run) -> list[str]:
    """0.1.1 gives the first signal to the wait that has timed out."""
    try:
        async with asyncio.timeout(0.01):
            await run.wait(Go)
    except TimeoutError:
        try:
            await fail()
        except Rejected:
            await run.do(act("nag"), undo=act)
    names = [(await run.wait(Go)).name]
    while names[-1] != "last":
        names.append((await run.wait(Go)).name)
    return names


@workflow
async def slow_child(run: Run) -> str:
    return (await run.wait(Go)).name


@workflow
async def parent(run: Run) -> str:
    return await run.get(slow_child, run.id)()


async def waiting(run, phases=("waiting",)):
    while (await run.status()).phase not in phases:
        await asyncio.sleep(0.01)


async def main(journal, part):
    async with ActorSystem(journal, shards=2) as system, asyncio.timeout(30):
        saga, nag = system.get(compensates_a_child, "r"), system.get(waits_again, "r")
        if part == "start":
            await asyncio.gather(saga.start(), nag.start(), system.get(parent, "r").start())
            await asyncio.gather(waiting(saga), waiting(nag), waiting(system.get(slow_child, "r")))
            await nag.signal(Go("first"))
            await waiting(nag)
            results = []
        elif part == "signal":
            for run in (saga, nag, system.get(slow_child, "r")):
                await run.signal(Go("last"))
            with suppress(Rejected):
                # A node of 0.1.1 needs it twice.
                await nag.signal(Go("last"))
            runs = (saga, nag, system.get(parent, "r"))
            await asyncio.gather(*(waiting(run, ("done", "refused", "held")) for run in runs))
            results = [(await run.status()).phase for run in runs]
        else:
            ends = await asyncio.gather(
                saga.result(), nag.result(), system.get(parent, "r").result(), return_exceptions=True
            )
            results = [str(end) if isinstance(end, Exception) else end for end in ends]
    print(json.dumps([sorted(effects), results]))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
