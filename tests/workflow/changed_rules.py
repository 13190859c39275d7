"""Runs that go otherwise under replay rules 3 and 4: ``python changed_rules.py JOURNAL start|continue|finish``."""

import asyncio
import decimal
import json
import sys

from actorkit import ActorSystem, Retry, Run, step, step_key, workflow

decimal.getcontext().rounding = decimal.ROUND_HALF_UP
effects = []


@step
async def act(name: str) -> str:
    effects.append(name)
    return name


@step(attempts=1, hold=True)
async def charge() -> None:
    effects.append(f"key {step_key()}")
    if sys.argv[2] != "finish":
        raise OSError("503")


@step(retry=Retry(first_s=3600, max_s=3600))
async def remind() -> None:
    raise OSError("503")


@workflow
async def offer(run: Run) -> str:
    try:
        async with asyncio.timeout(0):
            answer = await run.wait(str)
    except TimeoutError:
        answer = "expired"
    await run.wait(int)
    await run.wait(bool)
    return answer


@workflow
async def invoice(run: Run) -> str:
    cents = await act(str(decimal.Decimal("2.665").quantize(decimal.Decimal("0.01"))))
    # A step that counts as failing makes the node store more when it holds the run.
    reminding = asyncio.create_task(remind())
    await run.wait(int)
    await run.wait(bool)
    reminding.cancel()
    return cents


@workflow
async def crawl(run: Run) -> str:
    try:
        try:
            await asyncio.sleep(3600)
        finally:
            await run.wait(int)
            await act("released")
    except asyncio.CancelledError:
        await act("cancelled")
    await run.wait(bool)
    return "went on"


@workflow
async def renewal(run: Run, is_first: bool) -> str:
    """The step keys of a second history must stay the same, whichever release continues it."""
    if is_first:
        run.again(renewal, False)
    await run.wait(int)
    await charge()
    await run.wait(bool)
    return "renewed"


async def resting(run):
    while (phase := (await run.status()).phase) == "running":
        await asyncio.sleep(0.01)
    return phase


async def main(journal, part):
    async with ActorSystem(journal, shards=2) as system, asyncio.timeout(60):
        runs = [system.get(each, "r") for each in (offer, invoice, crawl, renewal)]
        if part == "start":
            await runs[0].signal("accepted", start=runs[0].start())
            await asyncio.gather(runs[1].start(), runs[2].start(), runs[3].start(True))
            for _ in range(2):
                await resting(runs[2])
                await runs[2].cancel()
        elif part == "continue":
            for run in runs:
                await run.signal(1)
        else:
            await runs[3].resume()
            for run in runs:
                if await resting(run) != "refused":
                    await run.signal(True)
        ends = [await resting(run) for run in runs]
        ends = [await run.result() if end == "done" else end for run, end in zip(runs, ends, strict=True)]
    print(json.dumps([sorted(effects), ends]))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
