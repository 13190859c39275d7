"""Pauses and terminations in pools and limits: who spends a rate, who keeps a place, and when a slot is free."""

import asyncio

import pytest

from actorkit import Limit, Rule, Run, Worker, Workers, step, workflow
from actorkit.limits import entity as limits
from tests.workflow.kit import assert_names, effects, no_effects, reaches, restarted, settings  # noqa: F401

mail = Workers("owned-mail", total=Rule(per_second=0.2))
mail_limit = Limit("owned-mail", total=Rule(per_second=0.2))
serial = Workers("owned-serial", each_key=Rule(at_once=1))
lock = Limit("owned-lock", total=Rule(at_once=1))


def now_s():
    return asyncio.get_running_loop().time()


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


@step(name="owned-send", on=mail)
async def send(name: str) -> None:
    effects.append(name)


@step(name="owned-push", on=serial)
async def push(name: str, seconds: float = 10) -> None:
    await _work(name, seconds)


async def _mail(run, through):
    if through == "pool":
        await send(run.id)
    else:
        async with mail_limit(run):
            await local(run.id)


@workflow(name="owned-newsletter")
async def newsletter(run: Run, through: str) -> None:
    await _mail(run, through)


@workflow(name="owned-password")
async def password(run: Run, through: str) -> None:
    await _mail(run, through)


@workflow(name="owned-locked")
async def locked(run: Run, seconds: float, on_pool: bool = False) -> None:
    async with lock(run):
        await (push.options(key=run.id) if on_pool else local)(run.id, seconds)
        await local(f"{run.id} leaves")


@pytest.mark.parametrize("through", ["pool", "limit"])
async def test_a_paused_backlog_spends_no_rate(actor_system, through):
    system = await actor_system()
    async with Worker(system, {mail.name: 2}):
        for number in range(40):
            await system.get(newsletter, f"n{number}").start(through)
        await asyncio.sleep(12)
        await system.pause(newsletter, "let the others through")
        began_s = now_s()
        await system.get(password, "p")(through)
        assert now_s() - began_s < 5
        assert effects == ["n0", "n1", "n2", "p"]


async def test_a_paused_backlog_is_no_demand_and_leaves_room_for_others(actor_system, monkeypatch):
    monkeypatch.setattr(limits, "SIZE_MAX", 12)
    system = await actor_system(settings=settings(pools="workers"))
    for number in range(12):
        await system.get(newsletter, f"n{number}").start("pool")
    await reaches(system.get(newsletter, "n11"), "waiting")
    await system.pause(newsletter)
    await system.get(password, "p").start("pool")
    await asyncio.sleep(1)
    figures = system.runner.services.workers.figures[mail.name]
    assert figures.waiting == figures.unserved == 1
    assert figures.oldest_wait_s <= 1


@pytest.mark.parametrize("pauses", [True, False], ids=["paused", "held"])
async def test_a_waiter_names_the_stopped_run_that_keeps_the_permit(actor_system, pauses, monkeypatch):
    system = await actor_system()
    holder = system.get(locked, "holder")
    if not pauses:
        monkeypatch.setattr(local.signature.reply, "store", None)
    await holder.start(10)
    await asyncio.sleep(5)
    if pauses:
        await holder.pause()
    await system.get(locked, "waiter").start(100)
    await asyncio.sleep(60)
    monkeypatch.undo()
    why = (await system.get(locked, "waiter").status()).why
    assert_names(why, lock.name, "owned-locked/holder", "paused" if pauses else "held")
    await holder.resume()
    await asyncio.sleep(60)
    await system.get(locked, "later").start(1)
    assert (await reaches(system.get(locked, "later"), "waiting")).why == ""
