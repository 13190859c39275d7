"""Pauses and terminations in pools and limits: who spends a rate, who keeps a place, and when a slot is free."""

import asyncio
from contextlib import suppress
from datetime import timedelta

import msgspec
import pytest

from actorkit import HoldRun, Limit, Rule, Run, SystemSettings, Worker, Workers, step, workflow
from actorkit._base.ids import PersistenceId
from actorkit.limits import entity as limits
from actorkit.limits.listing import read_limit
from actorkit.persistence.calls import Call
from actorkit.persistence.messages import posted_call
from actorkit.workers.listing import read_pool
from actorkit.workflow.model.beginnings import earlier_beginnings
from actorkit.workflow.model.queueing import with_job_turn
from actorkit.workflow.per_node import pauses
from actorkit.workflow.runner import coordinator
from actorkit.workflow.storage.stored_state import stored_state
from tests.workers.locking import delayed, local, lock, locked, push, serial
from tests.workflow.kit import assert_names, effects, no_effects, reaches, restarted, settings  # noqa: F401

pytestmark = pytest.mark.thorough


mail = Workers("owned-mail", total=Rule(per_second=0.2))
mail_limit = Limit("owned-mail", total=Rule(per_second=0.2))


def now_s():
    return asyncio.get_running_loop().time()


@step(name="owned-send", on=mail)
async def send(name: str) -> None:
    effects.append(name)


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


async def test_a_paused_backlog_leaves_room_in_a_limit(actor_system, monkeypatch):
    monkeypatch.setattr(limits, "SIZE_MAX", 12)
    system = await actor_system()
    for number in range(20):
        await system.get(newsletter, f"n{number}").start("limit")
    await asyncio.sleep(1)
    await system.pause(newsletter)
    async with asyncio.timeout(5):
        await system.get(password, "p")("limit")


async def test_a_node_that_starts_places_nothing_before_it_knows_the_pauses(actor_system, monkeypatch):
    system = await actor_system(settings=settings(pools="workers"))
    await system.get(newsletter, "n").start("pool")
    await system.get(password, "p").start("pool")
    await asyncio.sleep(1)
    await system.pause(newsletter)
    monkeypatch.setattr(pauses, "stored_state", delayed(pauses.stored_state))
    system = await restarted(actor_system, system, settings=settings(pools="workers"))
    async with Worker(system, {mail.name: 2}):
        await asyncio.sleep(15)
        assert (await read_pool(system.store, mail.name)).waiting == 2
        await asyncio.sleep(30)
    assert effects == ["p"]


async def test_a_node_that_starts_grants_nothing_before_it_knows_the_pauses(actor_system, monkeypatch):
    system = await actor_system()
    for id in "cba":
        await system.get(newsletter, id).start("limit")
        await asyncio.sleep(0.1)
    await system.pause(newsletter)
    monkeypatch.setattr(pauses, "stored_state", delayed(pauses.stored_state))
    system = await restarted(actor_system, system, down_s=60)
    await asyncio.sleep(15)
    assert (await read_limit(system.store, mail_limit.name)).waiting == 2


@step(name="owned-stubborn")
async def stubborn() -> None:
    with suppress(asyncio.CancelledError):
        await asyncio.sleep(1000)
    await asyncio.sleep(1000)


@workflow(name="owned-hanging")
async def hanging(run: Run) -> None:
    async with lock(run):
        await stubborn()


async def test_a_step_that_ignores_its_termination_is_named_and_delays_neither_the_caller_nor_a_stop(actor_system):
    system = await actor_system()
    await system.get(hanging, "h").start()
    await asyncio.sleep(5)
    await system.get(locked, "waiter").start(1)
    async with asyncio.timeout(0.1):
        await system.get(hanging, "h").terminate()
    await asyncio.sleep(60)
    assert_names((await system.get(locked, "waiter").status()).why, "owned-hanging/h", "has not stopped")
    async with asyncio.timeout(15):
        system = await restarted(actor_system, system)
        await system.get(locked, "waiter").result()


@pytest.mark.parametrize("is_paused", [True, False], ids=["paused", "held"])
async def test_a_waiter_names_the_stopped_run_that_keeps_the_permit(actor_system, is_paused, monkeypatch):
    system = await actor_system()
    holder = system.get(locked, "holder")
    if not is_paused:
        monkeypatch.setattr(local.signature.reply, "store", None)
    await holder.start(10)
    await asyncio.sleep(5)
    if is_paused:
        await holder.pause()
    await system.get(locked, "waiter").start(100)
    await asyncio.sleep(60)
    monkeypatch.undo()
    why = (await system.get(locked, "waiter").status()).why
    assert_names(why, lock.name, "owned-locked/holder", "paused" if is_paused else "held")
    await holder.resume()
    await asyncio.sleep(60)
    await system.get(locked, "later").start(1)
    assert (await reaches(system.get(locked, "later"), "waiting")).why == ""


@workflow(name="owned-update")
async def update(run: Run, through: str) -> None:
    await local("prepared", 3)
    if through == "pool":
        await push(run.id)
    else:
        async with lock(run):
            await local(run.id, 10)


@pytest.mark.parametrize("through", ["pool", "limit"])
@pytest.mark.parametrize("restarts", [False, True])
async def test_a_resumed_workflow_keeps_the_order_of_arrival(actor_system, through, restarts):
    """The pause finds runs that are passivated, queued in memory, and in the step before the queue."""
    system, ids = await actor_system(settings=settings(pools="workers")), [f"u{20 - n}" for n in range(14)]
    async with Worker(system, {serial.name: 2}):
        for id in ids:
            await system.get(update, id).start(through)
            await asyncio.sleep(1.1)
        await system.pause(update, "audit")
        await asyncio.sleep(60)
        for id in ids[2:]:
            assert "audit" in (await system.get(update, id).status()).why
    if restarts:
        system = await restarted(actor_system, system, settings=settings(pools="workers"))
    async with Worker(system, {serial.name: 2}):
        await asyncio.sleep(60)
        assert [each for each in effects if each != "prepared"] == ids[:2]
        await system.resume(update)
        async with asyncio.timeout(12 * 10 + 5):
            await system.get(update, ids[-1]).result()
    assert [each for each in effects if each != "prepared"] == ids


async def test_jobs_that_start_during_a_pause_keep_their_order_and_leave_when_they_are_stopped(actor_system):
    system = await actor_system()
    async with Worker(system, {serial.name: 2}):
        await system.pause(push.job)
        for id in "edcba":
            await system.get(push.options(key="acme"), id).start(id)
            await reaches(system.get(push, id), "paused")
        await system.get(push, "d").terminate()
        await system.get(push, "c").pause()
        await asyncio.sleep(1)
        assert (await read_pool(system.store, serial.name)).waiting == 3
        await system.resume(push.job)
        await asyncio.sleep(5)
        await system.get(push, "c").resume()
        async with asyncio.timeout(40):
            await system.get(push, "a").result()
    assert effects == list("ecba")


async def test_jobs_whose_delay_ends_during_a_pause_queue_in_that_order(actor_system):
    system = await actor_system()
    async with Worker(system, {serial.name: 2}):
        for id, delay_s in (("b", 300), ("d", 100), ("cancelled", 50)):
            await system.get(push.delayed(timedelta(seconds=delay_s)), id).start(id)
        await system.pause(push.job)
        for id, delay_s in (("a", 400), ("c", 200), ("e", 1)):
            await system.get(push.delayed(timedelta(seconds=delay_s)), id).start(id)
        await system.get(push, "cancelled").cancel()
        await asyncio.sleep(500)
        assert effects == []
        assert (await system.get(push, "cancelled").status()).phase == "paused"
        await system.resume(push.job)
        await asyncio.sleep(100)
    assert effects == list("edcba")


@pytest.mark.parametrize("restarts", [False, True])
async def test_runs_that_are_paused_one_by_one_keep_their_places_in_a_limit(actor_system, monkeypatch, restarts):
    monkeypatch.setattr(limits, "_CHECKPOINT_EVENTS", -100)
    system = await actor_system()
    await system.get(locked, "holder").start(100)
    for id in "edcba":
        await system.get(locked, id).start(1)
    await asyncio.sleep(10)
    for id in "dba":
        await system.get(locked, id).pause()
        await reaches(system.get(locked, id), "paused")
    await asyncio.sleep(1)
    assert (await read_limit(system.store, lock.name)).waiting == 2
    if restarts:
        system = await restarted(actor_system, system)
    for id in "abd":
        await system.get(locked, id).resume()
        await asyncio.sleep(1)
    await asyncio.sleep(200)
    assert [each for each in effects if len(each) == 1] == list("edcba")
    assert not (await stored_state(system.store, limits.LimitEntity, f"actorkit.limit/{lock.name}")).kept_places


async def test_a_permit_that_crosses_the_pause_is_given_back(actor_system, monkeypatch):
    system = await actor_system()
    await system.get(locked, "holder").start(20)
    await system.get(update, "u").start("limit")
    await asyncio.sleep(1)
    await system.pause(update)
    await reaches(system.get(update, "u"), "paused")
    with monkeypatch.context() as patch:
        patch.setattr(limits.Turns, "fits", lambda *_: False)
        patch.setattr(limits.Turns, "_admits", lambda *_: True)
        await system.get(locked, "holder").result()
        await asyncio.sleep(1)
    async with asyncio.timeout(5):
        await system.get(locked, "other")(0)
    assert "u" not in effects
    await system.resume(update)
    await system.get(update, "u").result()


async def test_a_placement_that_crosses_the_pause_returns_to_its_place(actor_system, monkeypatch):
    system = await actor_system()
    async with Worker(system, {serial.name: 2}):
        await system.pause(push.job)
        with monkeypatch.context() as patch:
            patch.setattr("actorkit.workers.entity.PoolEntity._stopped", ())
            for id in "cba":
                await system.get(push.options(key="acme"), id).start(id)
                await asyncio.sleep(2)
        await reaches(system.get(push, "c"), "paused")
        assert effects == []
        await system.resume(push.job)
        await system.get(push, "a").result()
    assert effects == list("cba")


async def test_a_placement_that_crosses_the_pause_of_one_run_frees_the_slot(actor_system, monkeypatch):
    system = await actor_system()
    paused = system.get(push, "a")
    async with Worker(system, {serial.name: 1}):
        with monkeypatch.context() as patch:
            patch.setattr(system.runner.services.workers, "send", lambda *_: True)
            await paused.start("a")
            await asyncio.sleep(0.5)
        await paused.pause()
        async with asyncio.timeout(10):
            await system.get(push, "b")("b", 0)
        await reaches(paused, "paused")
        await paused.resume()
        await paused.result()
    assert effects == ["b", "a"]


@pytest.mark.parametrize("restarts", [False, True])
async def test_the_next_job_of_a_key_waits_until_a_terminated_one_has_stopped(actor_system, restarts):
    system = await actor_system()
    async with Worker(system, {serial.name: 2}):
        job = system.get(push.options(key="acme"), "a")
        await job.start("a", 1000)
        await asyncio.sleep(5.5)
        await system.get(push.options(key="acme"), "b").start("b")
        await job.terminate("hangs")
        if restarts:
            await job.replace("again")
        await asyncio.sleep(2.5)
        assert effects == ["a", "a stopped", "b"]
        await asyncio.sleep(30)
        assert (await read_pool(system.store, serial.name)).running == 0


async def test_a_terminated_job_frees_its_key_when_its_worker_is_lost(actor_system, monkeypatch):
    system = await actor_system(settings=SystemSettings())
    async with Worker(system, {serial.name: 1}) as frozen:
        await system.get(push, "a").start("a", 100_000)
        await asyncio.sleep(5)
        monkeypatch.setattr(frozen._services[0], "_sync", lambda: asyncio.sleep(0))
        async with Worker(system, {serial.name: 1}), asyncio.timeout(60):
            await system.get(push, "a").terminate()
            await system.get(push, "b")("b")
        assert effects == ["a", "b"]


@pytest.mark.parametrize("on_pool", [False, True])
@pytest.mark.parametrize("after_s", [0.5, 5.5], ids=["unobserved", "observed"])
async def test_a_terminated_run_keeps_its_permit_until_its_step_has_stopped(actor_system, on_pool, after_s):
    system = await actor_system()
    async with Worker(system, {serial.name: 2}):
        await asyncio.sleep(1)
        await system.get(locked, "a").start(1000, on_pool)
        await asyncio.sleep(after_s)
        await system.get(locked, "b").start(10)
        await system.get(locked, "a").terminate()
        await asyncio.sleep(3)
        assert effects == ["a", "a stopped", "b"]


async def test_a_run_that_is_terminated_during_its_replay_keeps_its_permit_for_a_step_on_a_worker(
    actor_system, monkeypatch
):
    system = await actor_system()
    async with Worker(system, {serial.name: 2}):
        await asyncio.sleep(1)
        await system.get(locked, "a").start(1000, True)
        await asyncio.sleep(2)
        await system.get(locked, "b").start(100)
        with monkeypatch.context() as patch:
            patch.setattr(coordinator, "replay", delayed(coordinator.replay))
            system.runner.live_run("owned-locked/a").start_over()
            await asyncio.sleep(5)
            await system.get(locked, "a").terminate()
        await asyncio.sleep(35)
        assert effects == ["a", "a stopped", "b"]


@workflow(name="owned-buggy")
async def buggy(run: Run) -> None:
    async with lock(run):
        await local("first")
        pushing = asyncio.ensure_future(push("a", 1000))
        await breaks()
        await pushing


@step(name="owned-breaks")
async def breaks() -> None:
    await asyncio.sleep(5)
    raise HoldRun("broken")


@pytest.mark.parametrize("action", ["terminate", "rewind"])
async def test_a_run_that_is_held_for_long_keeps_its_permit_until_its_step_has_stopped(actor_system, action):
    system = await actor_system()
    async with Worker(system, {serial.name: 2}):
        run = system.get(buggy, "a")
        await run.start()
        await reaches(run, "held")
        await system.get(locked, "b").start(100)
        await asyncio.sleep(120)
        await (run.terminate() if action == "terminate" else run.rewind(local.name, force=True))
        await asyncio.sleep(3)
        assert effects == ["first", "a", "a stopped", "b"]


async def test_the_permit_of_a_terminated_run_does_not_outlast_its_node(actor_system):
    system = await actor_system(settings=settings(stop_timeout_s=0))
    await system.get(locked, "a").start(1000)
    await asyncio.sleep(5)
    await system.get(locked, "a").terminate()
    system = await restarted(actor_system, system)
    async with asyncio.timeout(15):
        await system.get(locked, "b")(0)


@pytest.mark.parametrize(
    ("again", "expected"),
    [
        (push, ("acme", 3)),
        (push.options(priority=5), ("acme", 5)),
        (push.options(key="other"), ("other", 3)),
        (push.options(priority=0), ("acme", 0)),
        (push.options(key="", priority=1).delayed(timedelta()), ("", 1)),
    ],
    ids=["no options", "a priority", "a key", "the default priority", "the default key"],
)
@pytest.mark.parametrize("has_ended", [False, True])
async def test_a_job_that_runs_again_keeps_its_key_and_priority(actor_system, again, expected, has_ended):
    system = await actor_system(settings=settings(pools="workers"))
    await system.get(push.options(key="acme", priority=3).delayed(timedelta(days=1)), "j").start("first")
    if has_ended:
        await system.get(push, "j").terminate()
    system = await restarted(actor_system, system, settings=settings(pools="workers"))
    for job in (again, push):
        await system.get(job, "j").replace("second")
    await asyncio.sleep(1)
    assert [(each.key, each.priority) for each in (await read_pool(system.store, serial.name)).queue] == [expected]
    assert not await system.get(push, "j").start("second")


@pytest.mark.parametrize(
    ("options", "expected"),
    [("", ("acme", 3)), (', "job_priority": 0', ("acme", 0)), (', "job_key": "", "job_priority": 1', ("", 1))],
)
async def test_a_replace_from_the_inbox_may_reset_an_option(actor_system, options, expected):
    system = await actor_system(settings=settings(pools="workers"))
    await system.get(push.options(key="acme", priority=3), "j").start("first")
    await system.get(push, "j").terminate()
    region, pid = system.region, PersistenceId(push.job.name, "j")
    await Call(region, pid, *posted_call(region.known(pid.type), "replace", f'{{"name": "second"{options}}}'))
    await asyncio.sleep(1)
    assert [(each.key, each.priority) for each in (await read_pool(system.store, serial.name)).queue] == [expected]


def test_a_replace_that_resets_an_option_repeats_that_of_an_earlier_release():
    """Release 0.3.0 left out an option that had its default. Its histories and keys must still match."""
    earlier = push.job.beginning("a", job_key="acme")
    now = with_job_turn(earlier, msgspec.msgpack.encode({"job_priority": 0}))
    assert now != earlier
    assert earlier in earlier_beginnings(push.job.signature, now)
