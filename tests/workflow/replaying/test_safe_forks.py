"""A fork or a rewind never relies on an effect that is gone, and each effect has one owner."""

import asyncio
from contextlib import asynccontextmanager, suppress
from datetime import timedelta

import pytest
from structlog.testing import capture_logs

from actorkit import Rejected, Run, StepFailed, step, workflow
from actorkit._base.ids import PersistenceId
from actorkit.workflow.model.outcomes import StepOutcome
from actorkit.workflow.replaying import forking, rewinding
from actorkit.workflow.storage.calls import run_call
from actorkit.workflow.storage.entity import RunEntity
from tests.workflow.kit import Approval, act, effects, no_effects, reaches, restarted, slow, take_back  # noqa: F401
from tests.workflow.tills import Till

pytestmark = pytest.mark.thorough


bank = {}


@pytest.fixture(autouse=True)
def working_bank():
    bank.update(state="up")


@step(name="safe-charge", attempts=1)
async def charge() -> str:
    await asyncio.sleep(500 if bank["state"] == "stalls" else 1)
    if bank["state"] == "down":
        raise OSError("the bank is down")
    if bank["state"] == "declines":
        raise Rejected("declined")
    effects.append("charged")
    return "paid"


@workflow(name="safe-saga", keep=timedelta(hours=1))
async def saga(run: Run) -> str:
    await run.do(act(run.id), undo=take_back(run.id))
    return await charge()


async def fails(call, match=None):
    with pytest.raises(Rejected, match=match):
        await call


async def stalled(system, flow, *args):
    """Return a run that was terminated during its charge."""
    bank["state"] = "stalls"
    run = system.get(flow, "order-1")
    await run.start(*args)
    await asyncio.sleep(0.1)
    await run.terminate()
    bank["state"] = "up"
    return run


@pytest.mark.parametrize(("state", "last"), [("declines", "not order-1"), ("up", "charged")])
async def test_a_second_fork_is_rejected_even_after_retention_has_removed_the_first(actor_system, state, last):
    system = await actor_system()
    run = await stalled(system, saga)
    bank["state"] = state
    with suppress(Rejected):
        await (await run.fork("first", step="safe-charge")).result()
    await fails(run.fork(step="safe-charge"), "safe-saga/first has taken over")
    system = await restarted(actor_system, system, down_s=30 * 86_400)
    await reaches(system.get(saga, "first"), "")
    for id in ("first", "second"):
        await fails(system.get(saga, "order-1").fork(id, step="safe-charge"), "safe-saga/first has taken over")
    assert effects == ["order-1", last]


async def test_one_of_several_concurrent_forks_wins(actor_system):
    run = await stalled(await actor_system(), saga)
    forks = await asyncio.gather(*(run.fork(id, step="safe-charge") for id in "aabc"), return_exceptions=True)
    assert len({each.name for each in forks if not isinstance(each, Rejected)}) == 1
    assert type(forks[0]) is type(forks[1])
    await asyncio.sleep(5)
    assert effects == ["order-1", "charged"]


async def test_a_fork_that_has_done_nothing_passes_the_compensations_on(actor_system):
    run = await stalled(await actor_system(), saga)
    bank["state"] = "stalls"
    first = await run.fork("first", step="safe-charge")
    await asyncio.sleep(5)
    await first.terminate()
    bank["state"] = "declines"
    await fails((await run.fork("second", step="safe-charge")).result(), "declined")
    await fails(first.fork(step="safe-charge"), "safe-saga/second has taken over")
    await fails((await run.fork(step="safe-charge", force=True)).result(), "declined")
    assert effects == ["order-1", "not order-1"]


async def test_a_fork_starts_although_its_caller_died_after_the_handover(actor_system):
    system = await actor_system()
    await stalled(system, saga)
    pid = PersistenceId("safe-saga", "order-1")
    plan, owner = await forking._plan(system.region, system.store, pid, "safe-charge", force=False)
    await run_call(system.region, pid, RunEntity.hand_over, owner.summary.began_at, "safe-saga/first", plan)
    system = await restarted(actor_system, system)
    await fails(system.get(saga, "order-1").fork(step="safe-charge"), "taken over")
    assert await (await system.get(saga, "order-1").fork("first", step="safe-charge")).result() == "paid"
    assert effects == ["order-1", "charged"]


async def test_a_fork_without_a_handover_as_release_0_3_0_made_it_counts_too(actor_system):
    system = await actor_system()
    run = await stalled(system, saga)
    pid = PersistenceId("safe-saga", "order-1")
    plan, _ = await forking._plan(system.region, system.store, pid, "safe-charge", force=False)
    await run_call(system.region, PersistenceId("safe-saga", "old"), RunEntity.fork, plan)
    await fails(run.fork(step="safe-charge"), "safe-saga/old has taken over")


@workflow(name="safe-large")
async def large(run: Run) -> str:
    await act("x" * 900_000)
    return await charge()


async def test_a_large_copy_is_handed_over(actor_system):
    run = await stalled(await actor_system(), large)
    assert await (await run.fork(step="safe-charge")).result() == "paid"


@workflow(name="safe-till")
async def from_till(run: Run) -> str:
    till = run.get(Till, "t")
    await run.do(till.put(5), undo=till.take(5))
    await till.put(1)
    await slow("pack", 100)
    return await charge()


async def test_a_termination_stores_the_commands_that_ran_ahead(actor_system):
    system = await actor_system(Till)
    before = await system.get(Till, "t").cents()
    run = await stalled(system, from_till)
    await (await run.fork(step="slow")).result()
    assert await system.get(Till, "t").cents() == before + 6


@asynccontextmanager
async def seats():
    try:
        yield
    finally:
        await take_back("seats")


@workflow(name="safe-cleanup")
async def cleanup(run: Run, how: str) -> None:
    await act("seats")
    await run.get(Till, "t").put(1)
    if how == "finally":
        try:
            await charge()
        finally:
            await take_back("seats")
    elif how == "with":
        async with seats():
            await charge()
    elif how == "except":
        try:
            await charge()
        except StepFailed:
            await take_back("seats")
            raise
    elif how == "slow except":
        try:
            await charge()
        except StepFailed:
            await slow("give back", 500)
    elif how == "if":
        if isinstance((await asyncio.gather(charge(), return_exceptions=True))[0], StepFailed):
            await take_back("seats")
    elif how == "entity":
        await charge()
        await run.get(Till, "t").take(1)
    else:
        await asyncio.gather(charge(), slow("mail", 5))


@pytest.mark.parametrize(
    ("how", "state", "named"),
    [
        ("except", "down", "take_back#1"),
        ("finally", "down", "take_back#1"),
        ("finally", "up", "take_back#1"),
        ("with", "up", "take_back#1"),
        ("if", "down", "take_back#1"),
        ("entity", "up", "Till/t.take#1"),
        ("slow except", "down", "unfinished slow"),
    ],
)
async def test_a_step_that_later_code_may_have_reversed_needs_force(actor_system, how, state, named):
    run = (await actor_system(Till)).get(cleanup, "order-1")
    bank["state"] = state
    await run.start(how)
    await asyncio.sleep(20)
    with suppress(Rejected):
        await run.terminate()
    bank["state"] = "up"
    await fails(run.fork(step="safe-charge"), f"reversed.*{named}")
    await (await run.fork(step="safe-charge", force=True)).result()


@pytest.mark.parametrize("state", ["up", "down"])
async def test_later_steps_that_reverse_nothing_need_no_force(actor_system, state):
    run = (await actor_system(Till)).get(cleanup, "order-1")
    bank["state"] = state
    with suppress(Rejected):
        await run("concurrent")
    bank["state"] = "up"
    await (await run.fork(step="safe-charge")).result()
    assert effects[-2:] == ["charged", "mail"]


@workflow(name="safe-follower")
async def follower(run: Run) -> None:
    await run.wait(Approval)


@workflow(name="safe-follow-up")
async def follow_up(run: Run, how: str) -> None:
    def id():
        return run.original_id if bank.get("is_fixed") == how else run.id

    if how == "argument":
        await act(id())
    elif how == "entity":
        await run.get(Till, id()).put(1)
    else:
        await run.get(follower, f"{id()}-child").start()
    await charge()
    if how == "argument":
        await take_back(id())
    elif how == "entity":
        await run.get(Till, id()).take(1)
    else:
        await run.get(follower, f"{id()}-child").signal(Approval())


@pytest.mark.parametrize("how", ["argument", "entity", "child"])
async def test_a_fork_is_held_before_a_follow_up_gets_another_id(actor_system, how):
    system = await actor_system(Till, follower.runs)
    bank["is_fixed"] = None
    fork = await (await stalled(system, follow_up, how)).fork("order-2", step="safe-charge")
    assert "run.original_id" in (await reaches(fork, "held")).why
    bank["is_fixed"] = how
    await fork.resume()
    await fork.result()
    assert "not order-2" not in effects


async def test_the_fork_of_a_successful_run_only_warns_about_a_step_function(actor_system):
    bank["is_fixed"] = None
    run = (await actor_system()).get(follow_up, "order-1")
    await run("argument")
    with capture_logs() as logs:
        await (await run.fork("order-2", step="safe-charge")).result()
    assert [each["step"] for each in logs if each["event"] == "workflow.fork_id_changed"] == ["take_back#1"]


async def test_force_lets_a_later_step_have_the_id_of_the_fork(actor_system):
    bank["is_fixed"] = None
    fork = await (await stalled(await actor_system(), follow_up, "argument")).fork("order-2", step="safe-charge")
    await reaches(fork, "held")
    await fork.terminate()
    await (await fork.fork("order-3", step="take_back", force=True)).result()
    assert effects == ["order-1", "charged", "not order-3"]


@step(name="safe-convert", attempts=1)
async def convert(number: int, seconds: int) -> int:
    await asyncio.sleep(seconds)
    if bank.get("broken") == number:
        raise OSError("down")
    effects.append(number)
    return number


@workflow(name="safe-book")
async def book(run: Run, seconds: list[int], has_own_ids: bool) -> list[int]:
    await act("book")
    prefix = run.id if has_own_ids else "book"
    return await asyncio.gather(*(run.get(convert, f"{prefix}-{n}")(n, each) for n, each in enumerate(seconds)))


@pytest.mark.parametrize("has_own_ids", [True, False])
@pytest.mark.parametrize("seconds", [[1, 10, 1], [20, 10, 5], [1]])
@pytest.mark.parametrize("broken", [0, -1])
async def test_a_fork_runs_failed_and_cancelled_children_again_and_no_others(
    actor_system, seconds, broken, has_own_ids
):
    system = await actor_system()
    bank["broken"] = broken % len(seconds)
    run = system.get(book, "book")
    await fails(run(seconds, has_own_ids))
    failed = f"job.safe-convert/book-{bank['broken']} ends"
    await fails((await run.fork(step=failed)).result(), "down")
    bank["broken"] = None
    await run.fork("again", step=failed)
    system = await restarted(actor_system, system)
    assert await system.get(book, "again").result() == list(range(len(seconds)))
    assert sorted(effects[1:]) == list(range(len(seconds)))


@workflow(name="safe-shelf")
async def shelf(run: Run) -> list[int]:
    return await run.get(book, "book")([1, 2], False)


@pytest.mark.parametrize("name", [None, "safe-book/book ends"])
async def test_a_restarted_child_runs_its_own_failed_children_again(actor_system, name):
    run = (await actor_system()).get(shelf, "s")
    bank["broken"] = 1
    await fails(run())
    bank["broken"] = None
    assert await (await run.fork(step=name)).result() == [0, 1]
    assert effects == ["book", 0, "book", 1]


@workflow(name="safe-delegating")
async def delegating(run: Run) -> str:
    await run.do(run.get(act, "seats")("seats"), undo=take_back)
    return await charge()


async def test_a_fork_from_the_start_runs_a_compensated_child_again(actor_system):
    run = (await actor_system()).get(delegating, "order-1")
    bank["state"] = "declines"
    await fails(run())
    bank["state"] = "up"
    await (await run.fork()).result()
    assert effects == ["seats", "not seats", "seats", "charged"]


@pytest.mark.parametrize(("after_s", "waits_s"), [(400, 600), (2_000, 0)])
async def test_the_fork_of_a_delayed_job_waits_only_for_the_rest_of_the_delay(actor_system, after_s, waits_s):
    job = (await actor_system()).get(act.delayed(timedelta(seconds=1_000)), "j")
    await job.start("x")
    await asyncio.sleep(after_s)
    with suppress(Rejected):
        await job.terminate()
    began_s = asyncio.get_running_loop().time()
    assert await (await job.fork()).result() == "x"
    assert asyncio.get_running_loop().time() - began_s == pytest.approx(waits_s, abs=2)


@workflow(name="safe-buggy")
async def buggy(run: Run) -> None:
    await act("seats")
    try:
        await charge()
    except StepFailed:
        await take_back("seats")
    raise KeyError


async def test_a_rewind_over_a_cleanup_needs_force(actor_system):
    run = (await actor_system()).get(buggy, "order-1")
    bank["state"] = "down"
    await run.start()
    await reaches(run, "held")
    await fails(run.rewind("safe-charge"), "reversed.*take_back#1")
    assert await run.rewind("take_back") == ["take_back#1"]


async def test_a_step_that_release_0_3_0_stored_is_lasting_unless_its_code_shows_otherwise(actor_system):
    region = (await actor_system()).region
    assert not rewinding._is_lasting(region, StepOutcome("safe-charge", 1, b"digest", 0))
    assert rewinding._is_lasting(region, StepOutcome("not in this program", 1, b"digest", 0))
