"""A workflow that holds a lock while it runs a local or a pooled step."""

import asyncio

from actorkit import Limit, Rule, Run, Workers, step, workflow
from tests.workflow.kit import effects

serial = Workers("owned-serial", each_key=Rule(at_once=1))
lock = Limit("owned-lock", total=Rule(at_once=1))


async def _work(name, seconds):
    effects.append(name)
    try:
        await asyncio.sleep(seconds)
    except asyncio.CancelledError:
        await asyncio.sleep(0.9)
        effects.append(f"{name} stopped")
        raise


@step(name="owned-local")
async def local(name: str, seconds: float = 0) -> None:
    await _work(name, seconds)


@step(name="owned-push", on=serial)
async def push(name: str, seconds: float = 10) -> None:
    await _work(name, seconds)


@workflow(name="owned-locked")
async def locked(run: Run, seconds: float, on_pool: bool = False) -> None:
    async with lock(run):
        await (push.options(key=run.id) if on_pool else local)(run.id, seconds)
        await local(f"{run.id} leaves")


def delayed(function):
    async def slowly(*arguments):
        await asyncio.sleep(20)
        return await function(*arguments)

    return slowly
