"""Frameworks await a callback only if it has a mark, which differs between Python versions."""

import asyncio
from functools import partial

from starlette.background import BackgroundTask

from actorkit import Run, State, StateActor, command, workflow


class Count(State):
    visits: int = 0


class Visits(StateActor[Count], name="background-visits"):
    @command
    def add(self, visits: int) -> int:
        self.state.visits += visits
        return self.state.visits


@workflow
async def visit_later(run: Run) -> int:
    await asyncio.sleep(60)
    return await run.get(Visits, "home").add(1)


async def test_a_command_runs_as_a_background_task(actor_system):
    page = (await actor_system()).get(Visits, "home")
    await BackgroundTask(page.add, 1)()
    await BackgroundTask(partial(page.add, 10))()
    await BackgroundTask(page.add.options(idempotency_key="k"), 100)()
    assert await page.add(0) == 111


async def test_a_transaction_runs_as_a_background_task(actor_system):
    system = await actor_system()
    page = system.get(Visits, "home")
    await BackgroundTask(system.atomically, page.add(1), system.get(Visits, "all").add(1))()
    assert await page.add(0) == 1


async def test_a_background_task_starts_and_cancels_runs(actor_system):
    system = await actor_system()
    await BackgroundTask(system.get(visit_later, "cancelled").start)()
    await BackgroundTask(system.get(visit_later, "cancelled").cancel)()
    await BackgroundTask(system.get(visit_later, "started").start)()
    await BackgroundTask(system.get(visit_later, "awaited"))()
    await system.get(visit_later, "started").result()
    assert await system.get(Visits, "home").add(0) == 2
