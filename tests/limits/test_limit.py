"""Limits as a workflow uses them, on virtual time."""

import asyncio
import gc
from datetime import timedelta
from itertools import pairwise

import pytest

import actorkit
from actorkit import Limit, Rejected, Rule, Run, RunCancelled, step, workflow
from actorkit._util import slices
from actorkit.errors import ConfigurationError, DeclarationError
from actorkit.limits import entity as limit_entity
from actorkit.limits.listing import list_limits, read_limit
from actorkit.persistence.records import decode_metadata
from actorkit.testing import killed_everywhere, replayed_everywhere, to
from actorkit.workflow.function.execution import FunctionExecution
from actorkit.workflow.storage.entity import RunEntity
from actorkit.workflow.storage.stored_state import stored_state
from tests.limits.jobs import finish, lim_job, start
from tests.limits.kit import NAME, counts, declare, fresh_usage, gpu, lim_use, usage  # noqa: F401
from tests.workflow.kit import Approval, reaches, restarted, settings


async def test_at_once_is_reached_and_never_exceeded_and_runs_go_in_order(actor_system):
    declare(Rule(at_once=3))
    system = await actor_system()
    runs = [await start(system, f"r{n}") for n in range(10)]
    assert await counts(system) == (3, 7)
    assert (await runs[5].status()).waiting_for == (f"signal Permit({NAME})",)
    assert system.runner.under_way == 3
    await finish(system, runs)
    assert (usage.peak[None], usage.order) == (3, [f"r{n}" for n in range(10)])


async def test_a_full_key_does_not_block_other_keys(actor_system):
    declare(Rule(at_once=3), Rule(at_once=2))
    system = await actor_system()
    runs = [await start(system, f"{key}{n}", key=key) for key in "ab" for n in range(4)]
    assert usage.order == ["a0", "a1", "b0"]
    await finish(system, runs)
    assert (usage.peak[None], usage.peak["a"], usage.peak["b"]) == (3, 2, 2)


async def test_keys_take_turns(actor_system):
    system = await actor_system()
    runs = [await start(system, id, key=id[0]) for id in ["a0", "a1", "a2", "a3", "a4", "b0", "b1", "c0"]]
    await finish(system, runs)
    assert usage.order == ["a0", "a1", "b0", "c0", "a2", "b1", "a3", "a4"]


async def test_higher_priority_goes_first_across_keys(actor_system):
    system = await actor_system()
    given = {"a0": 0, "a1": -1, "a2": 0, "b0": 0, "b1": 5, "a3": 9}
    await finish(system, [await start(system, id, key=id[0], priority=priority) for id, priority in given.items()])
    assert usage.order == ["a0", "a3", "b1", "a2", "b0", "a1"]


async def test_a_rate_allows_a_burst_and_then_spaces_the_grants(actor_system):
    declare(Rule(per_second=0.5, burst=3))
    system = await actor_system()
    await finish(system, [await start(system, f"r{n}", 100) for n in range(6)])
    assert [round(time - usage.times[0]) for time in usage.times] == [0, 0, 0, 2, 4, 6]


async def test_the_rate_of_a_key_holds_while_runs_queue_for_the_total(actor_system):
    declare(Rule(at_once=1), Rule(per_second=0.1))
    system = await actor_system()
    runs = [await start(system, "long", 100, "other"), *[await start(system, f"r{n}", 0, "a") for n in range(4)]]
    await finish(system, runs)
    assert [round(b - a) for a, b in pairwise(usage.times[1:])] == [10, 10, 10]


async def test_a_high_rate_is_reached_although_reminders_come_late(actor_system, monkeypatch):
    remind = limit_entity.LimitEntity.remind
    monkeypatch.setattr(
        limit_entity.LimitEntity,
        "remind",
        lambda self, *args, after: remind(self, *args, after=after + timedelta(milliseconds=20)),
    )
    declare(Rule(per_second=500))
    system = await actor_system()
    await asyncio.gather(*(system.get(lim_job, str(n))(0) for n in range(101)))
    assert 0.2 <= usage.times[-1] - usage.times[0] < 0.23


async def test_requests_of_the_same_instant_keep_their_order(actor_system):
    system = await actor_system()
    await system.get(lim_fan_out, "f")(12)
    assert usage.order == [str(n) for n in range(12)]


outer = Limit("lim-outer", each_key=Rule(at_once=1))


@workflow
async def lim_nested(run: Run) -> None:
    async with outer(run, key=run.id):
        for _ in range(3):
            async with gpu(run):
                await lim_use(run.id, 1)


async def test_nested_and_repeated_limits_add_no_delay(actor_system):
    system = await actor_system()
    await system.get(lim_nested, "n")()
    assert usage.times == pytest.approx([0, 1, 2], abs=0.05)
    await finish(system, [])
    assert (await read_limit(system.store, outer.name)).holding == 0


@pytest.mark.verifies("P20")
@pytest.mark.slow
@pytest.mark.heavy
def test_a_run_under_limits_replays_alike_and_survives_a_crash_at_every_point():
    async def all_permits_are_back(system):
        await asyncio.sleep(2)
        assert await counts(system) == (0, 0)

    killed_everywhere(to(lim_fan_out, "f").start(2), check=all_permits_are_back)
    replayed_everywhere(to(lim_fan_out, "f").start(2))


async def test_a_permit_is_freed_if_its_run_ends_without_a_notice_as_on_0_1_1(actor_system, monkeypatch):
    system = await actor_system()
    runs = [await start(system, "r0", 10_000), await start(system, "r1")]
    await asyncio.sleep(5)
    monkeypatch.setattr(RunEntity, "_wake_watchers", lambda _: None)
    await runs[0].terminate()
    async with asyncio.timeout(700):
        await finish(system, runs[1:])


async def test_an_outage_saves_up_no_more_than_the_burst(actor_system):
    declare(Rule(per_second=0.1, burst=2))
    system = await actor_system()
    for n in range(6):
        await start(system, f"r{n}", 0)
    await restarted(actor_system, system, down_s=3600)
    await asyncio.sleep(60)
    assert [round(time - usage.times[2]) for time in usage.times[2:]] == [0, 0, 10, 20]


@pytest.mark.thorough
@pytest.mark.parametrize("how", ["cancel", "terminate"])
@pytest.mark.parametrize("whom", [0, 1])
async def test_an_ended_run_frees_its_permit_or_its_place(actor_system, how, whom):
    system = await actor_system()
    runs = [await start(system, f"r{n}", 1000) for n in range(3)]
    await getattr(runs.pop(whom), how)()
    await asyncio.sleep(1.1)
    assert await counts(system) == (1, 1)
    await finish(system, runs)
    assert (usage.peak[None], usage.order) == (1, ["r0", "r1", "r2"] if whom == 0 else ["r0", "r2"])


async def test_terminated_waiters_use_up_no_rate(actor_system):
    declare(Rule(per_second=1 / 60))
    system = await actor_system()
    runs = [await start(system, f"r{n}", 0) for n in range(10)]
    for run in runs[1:-1]:
        await run.terminate()
    await finish(system, runs[-1:])
    assert round(usage.times[1] - usage.times[0]) == 60


async def test_a_replaced_run_returns_its_permit_and_queues_again(actor_system):
    system = await actor_system()
    runs = [await start(system, f"r{n}", 1000) for n in range(2)]
    await runs[0].replace(5)
    await finish(system, runs)
    assert (usage.peak[None], usage.order) == (1, ["r0", "r1", "r0"])


@workflow
async def lim_rounds(run: Run, left: int) -> None:
    async with gpu(run):
        await lim_use(run.id, 10)
        if left:
            run.again(lim_rounds, left - 1)


async def test_again_inside_the_block_returns_the_permit(actor_system):
    system = await actor_system()
    runs = [system.get(lim_rounds, id) for id in "ab"]
    for run in runs:
        await run.start(2)
    await finish(system, runs)
    assert (usage.peak[None], "".join(usage.order)) == (1, "ababab")


async def test_a_held_run_keeps_its_permit_visibly_and_continues_with_the_fix(actor_system):
    usage.broken.add("r0")
    system = await actor_system()
    runs = [await start(system, f"r{n}") for n in range(2)]
    await asyncio.sleep(3600)
    (holder,) = (await read_limit(system.store, NAME)).holders
    assert (holder.run, holder.phase, usage.order) == ("lim_job/r0", "held", [])
    assert "KeyError" in holder.why
    usage.broken.clear()
    system = await restarted(actor_system, system)
    await finish(system, [system.get(lim_job, f"r{n}") for n in range(len(runs))])
    assert (usage.peak[None], usage.order) == (1, ["r0", "r1"])


async def test_terminating_a_held_run_frees_its_permit_after_a_restart(actor_system):
    usage.broken.add("r0")
    system = await actor_system()
    for n in range(2):
        await start(system, f"r{n}")
    system = await restarted(actor_system, system)
    await system.get(lim_job, "r0").terminate()
    async with asyncio.timeout(15):
        await finish(system, [system.get(lim_job, "r1")])


@step
async def lim_fail() -> None:
    await asyncio.sleep(1)
    raise Rejected("no")


@workflow
async def lim_abandons(run: Run, how: str) -> None:
    try:
        async with asyncio.timeout(5 if how == "outer timeout" else None), gpu(run):
            if how == "gather":
                await asyncio.gather(lim_fail(), lim_use("first", 20))
            elif how == "child":
                await asyncio.wait_for(run.get(lim_child, "child")(), 5)
            elif how == "caught defect":
                await lim_use("first", 1)
                raise KeyError
            else:
                await asyncio.wait_for(lim_use("first", 1000, "", 20), 10)
    except TimeoutError, Rejected, KeyError:
        await asyncio.sleep(10_000)


@workflow
async def lim_child(run: Run) -> None:
    await lim_use("first", 1000, "", 20)


@pytest.mark.parametrize("how", ["outer timeout", "inner timeout", "gather", "child", "caught defect"])
async def test_the_permit_is_returned_once_the_steps_of_the_block_have_stopped(actor_system, how):
    system = await actor_system()
    await system.get(lim_abandons, "a").start(how)
    await asyncio.sleep(0.1)
    async with asyncio.timeout(60):
        await finish(system, [await start(system, "second")])
    assert (usage.peak[None], usage.order) == (1, ["first", "second"])


@workflow
async def lim_fan_out(run: Run, count: int) -> None:
    async def one(n: int) -> None:
        async with gpu(run):
            await lim_use(str(n), 1)

    await asyncio.gather(*map(one, range(count)))


async def test_one_run_takes_many_permits_in_parallel(actor_system):
    declare(Rule(at_once=4))
    system = await actor_system()
    await system.get(lim_fan_out, "f").start(40)
    await asyncio.sleep(3.5)
    system = await restarted(actor_system, system)
    await finish(system, [system.get(lim_fan_out, "f")])
    assert (usage.peak[None], set(usage.order)) == (4, {str(n) for n in range(40)})


async def test_terminate_frees_all_permits_of_a_run(actor_system):
    declare(Rule(at_once=4))
    system = await actor_system()
    await system.get(lim_fan_out, "f").start(40)
    await asyncio.sleep(2.5)
    await system.get(lim_fan_out, "f").terminate()
    await finish(system, [])


@pytest.mark.slow
async def test_a_run_full_of_signals_still_gets_its_permit(actor_system):
    system = await actor_system()
    runs = [await start(system, f"r{n}") for n in range(2)]
    await asyncio.gather(*(runs[1].signal(Approval()) for _ in range(1000)))
    with pytest.raises(Rejected):
        await runs[1].signal(Approval())
    await finish(system, runs)


@workflow
async def lim_impatient(run: Run, seconds: float) -> None:
    try:
        async with asyncio.timeout(seconds), gpu(run):
            await lim_use(run.id, 1)
    except TimeoutError:
        await run.wait(Approval)


@pytest.mark.parametrize("seconds", [5, 9.998, 9.999, 10])
async def test_a_wait_that_times_out_leaves_no_ticket_and_no_signal(actor_system, seconds):
    system = await actor_system()
    first = await start(system, "first")
    await system.get(lim_impatient, "i").start(seconds)
    await finish(system, [first])
    state = await stored_state(system.store, RunEntity, "lim_impatient/i")
    assert (state.phase, state.signals) == ("waiting", [])


async def test_a_release_changes_rules_and_priorities_without_holding_waiting_runs(actor_system):
    declare(Rule(at_once=0))
    system = await actor_system()
    for n in range(6):
        await start(system, f"r{n}", key=str(n % 2))
    await asyncio.sleep(1800)
    assert await counts(system) == (0, 6)
    declare(None, Rule(at_once=2))
    usage.broken.add("priority")
    system = await restarted(actor_system, system)
    async with asyncio.timeout(330):
        await finish(system, [system.get(lim_job, f"r{n}") for n in range(6)])
    assert usage.peak[None] == 4


async def test_a_raised_rate_applies_without_waiting_out_the_old_one(actor_system):
    declare(Rule(per_second=1 / 86_400))
    system = await actor_system()
    runs = [await start(system, f"r{n}", 0) for n in range(3)]
    declare(Rule(per_second=1))
    async with asyncio.timeout(20):
        await finish(system, runs)


async def test_waiting_runs_do_not_take_the_places_that_holders_need(actor_system):
    system = await actor_system(settings=settings(runs_max=2))
    await finish(system, [await start(system, f"r{n}") for n in range(10)])


async def test_only_the_newest_waiting_runs_keep_their_entity_in_memory(actor_system):
    system = await actor_system(settings=settings(waiting_in_memory_max=3))
    runs = [await start(system, f"r{n}") for n in range(12)]
    await asyncio.sleep(0.1)
    assert {pid.id for pid in system.region.memory.here if pid.type == "lim_job"} == {"r0", "r9", "r10", "r11"}
    await finish(system, runs)
    assert usage.order == [f"r{n}" for n in range(12)]


async def test_runs_beyond_the_size_of_a_gate_ask_again_and_other_keys_get_in(actor_system, monkeypatch):
    monkeypatch.setattr(limit_entity, "SIZE_MAX", 12)
    system = await actor_system()
    runs = [await start(system, f"a{n}", key="a") for n in range(20)] + [await start(system, "b", key="b")]
    assert await counts(system) == (1, 12)
    await finish(system, runs)
    assert (usage.peak[None], len(usage.order), usage.order.index("b")) == (1, 21, 2)


async def test_waiting_runs_leave_nothing_for_the_garbage_collector(actor_system):
    system = await actor_system()
    gc.collect()
    gc.disable()
    try:
        before = sum(isinstance(each, FunctionExecution) for each in gc.get_objects())
        for n in range(20):
            await start(system, f"r{n}")
        assert sum(isinstance(each, FunctionExecution) for each in gc.get_objects()) - before == 1
    finally:
        gc.enable()
    await finish(system, [system.get(lim_job, "r19")])


async def test_the_context_of_one_run_does_not_reach_the_next(actor_system):
    system = await actor_system()
    with actorkit.context(user="ann"):
        first = await start(system, "r0")
    await finish(system, [first, await start(system, "r1")])
    records = await system.store.read_stream("lim_job/r1", after=0, limit=100)
    assert not any(decode_metadata(record.metadata).context for record in records)


async def test_the_listing_shows_holders_waiters_and_keys(actor_system):
    system = await actor_system()
    assert await read_limit(system.store, NAME) is None
    runs = [await start(system, id, key=id[0], priority=int(id[1])) for id in ("a0", "a1", "b2", "a3")]
    (status,) = [each async for each in list_limits(system.store, limit=2)]
    assert (status.name, status.total, status.holding, status.waiting) == (NAME, Rule(at_once=1), 1, 3)
    assert [(each.run, each.priority) for each in status.waiters] == [("lim_job/a3", 3), ("lim_job/b2", 2)]
    assert [(each.key, each.holding, each.waiting) for each in status.keys] == [("a", 1, 2), ("b", 0, 1)]
    assert (await read_limit(system.store, NAME, key="b")).waiting == 1
    await finish(system, runs)


async def test_the_listing_lets_other_tasks_run_between_slices_of_the_queue(actor_system, monkeypatch):
    async def turns_and_status():
        turns = 0
        reading = asyncio.create_task(read_limit(system.store, NAME, limit=2))
        while not reading.done():
            turns += 1
            await asyncio.sleep(0)
        return turns, reading.result()

    system = await actor_system()
    for number in range(10):
        await start(system, f"r{number}", key=f"k{number % 3}", priority=number % 4)
    turns_at_once, whole = await turns_and_status()
    monkeypatch.setattr(slices, "_ITEMS_PER_TURN", 1)
    turns_in_slices, sliced = await turns_and_status()
    assert sliced == whole
    assert turns_in_slices >= turns_at_once + whole.waiting


@pytest.mark.parametrize(("key", "priority"), [("x" * 257, 0), ("", 10**7)])
async def test_a_bad_key_or_priority_holds_the_run_and_names_the_limit(actor_system, key, priority):
    run = await start(await actor_system(), "r", key=key, priority=priority)
    assert NAME in (await reaches(run, "held")).why


async def test_cancelling_a_waiting_run_gives_its_callers_the_cancellation(actor_system):
    declare(Rule(at_once=0))
    run = await start(await actor_system(), "r")
    await run.cancel()
    with pytest.raises(RunCancelled):
        await run.result()


def test_a_limit_works_only_in_a_workflow_function():
    with pytest.raises(RuntimeError, match=NAME):
        gpu(None)


@pytest.mark.parametrize(
    "rule",
    [
        {"at_once": -1},
        {"at_once": 1.5},
        {"at_once": "3"},
        {"at_once": True},
        {"burst": 2},
        {"per_second": 1, "burst": 0},
    ]
    + [{"per_second": rate} for rate in (0, -1, float("nan"), float("inf"), "5")],
)
def test_invalid_rules_fail_at_declaration(rule):
    with pytest.raises(ConfigurationError):
        Rule(**rule)


def test_invalid_limits_fail_at_declaration():
    for name, rules in [("", {"total": Rule()}), ("lim-x", {}), ("lim-x", {"total": 3})]:
        with pytest.raises(ConfigurationError):
            Limit(name, **rules)
    with pytest.raises(DeclarationError, match=r"tests\.limits\.kit"):
        Limit(NAME, total=Rule(at_once=77))
