"""Retry policies, attempt numbers and the reason of a compensation, on nodes and on workers."""

import asyncio
from contextlib import AsyncExitStack, suppress
from functools import wraps
from itertools import pairwise
from math import inf, nan

import pytest
from hypothesis import given
from hypothesis import strategies as st

from actorkit import (
    HoldRun,
    Rejected,
    Retry,
    Run,
    RunCancelled,
    StepFailed,
    Worker,
    Workers,
    compensation_reason,
    step,
    step_attempt,
    workflow,
)
from actorkit.errors import DeclarationError
from actorkit.workflow.attempt.retries import failure_of, next_delay_s, step_failed
from actorkit.workflow.settings import WorkflowSettings
from tests.support.tuning import tuned
from tests.workflow.kit import Approval, reaches, settings

pytestmark = pytest.mark.thorough


pool = Workers("retry-pool")
errors, attempts, reasons = [], [], []


class Throttled(Exception):
    """Its argument is the delay."""


class RetryDeclined(Rejected):
    pass


POLICY = Retry(
    first_s=2,
    factor=3,
    max_s=40,
    final=(LookupError,),
    delay=lambda error: error.args[0] if isinstance(error, Throttled) else None,
)


async def attempt() -> int:
    attempts.append(asyncio.get_running_loop().time())
    if errors:
        raise errors.pop(0)
    return step_attempt().number


rt_call = step(name="rt_call", on=pool, retry=POLICY)(attempt)
rt_thrice = step(name="rt_thrice", on=pool, attempts=3, retry=POLICY)(attempt)
rt_holds = step(name="rt_holds", on=pool, attempts=2, hold=True, retry=POLICY)(attempt)


@step(on=pool, retry=POLICY)
async def rt_undo() -> None:
    reasons.append(compensation_reason())
    if step_attempt().number == 1:
        raise Throttled(3_600)


@workflow
async def rt_closure(run: Run, jitter: float) -> int:
    return await run.step("closure", attempt, retry=Retry(first_s=100, jitter=jitter))


@workflow
async def rt_listens(run: Run) -> int:
    return (await asyncio.gather(rt_thrice(), *(run.wait(Approval) for _ in range(4))))[0]


@workflow
async def rt_saga(run: Run, end: str) -> None:
    async def undo() -> None:
        await rt_undo()
        reasons.append(compensation_reason())

    assert compensation_reason() is None
    with suppress(*([] if end == "timeout" else [TimeoutError])):
        async with asyncio.timeout(60):
            await run.do(rt_call(), undo=undo())
    if end in ("rejection", "huge"):
        raise RetryDeclined("no", card="x" * (100_000 if end == "huge" else 1))


class Boot(AsyncExitStack):
    """Each call starts a system on the same journal, and stops the one before it."""

    def __init__(self, actor_system, has_worker):
        super().__init__()
        self.actor_system, self.has_worker = actor_system, has_worker
        self.options = {"settings": settings(pools="workers")} if has_worker else {}

    async def __call__(self):
        await self.aclose()
        system = await self.actor_system(**self.options)
        self.options["journal"] = system.store
        self.push_async_callback(system.stop)
        if self.has_worker:
            await self.enter_async_context(Worker(system, {pool.name: 1}))
        return system


@pytest.fixture(params=["node", "worker"])
def boot(request, actor_system):
    for each in (errors, attempts, reasons):
        each.clear()
    return Boot(actor_system, request.param == "worker")


def stops_worker(test):
    """Virtual time ends before a fixture's teardown."""

    @wraps(test)
    async def wrapped(boot, **arguments):
        async with boot:
            await test(boot, **arguments)

    return wrapped


def assert_delays(*expected):
    assert [b - a for a, b in pairwise(attempts)] == pytest.approx(expected, abs=0.5)


@stops_worker
async def test_delays_grow_to_the_longest(boot):
    """github.com/SokratisVidros/pg-workflows/issues/5: the delay was computed, but not applied."""
    errors.extend([OSError()] * 5)
    assert await (await boot()).get(rt_call, "a")() == 6
    assert_delays(2, 6, 18, 40, 40)


@stops_worker
async def test_a_closure_has_a_policy_with_jitter(boot):
    errors.extend([OSError()] * 5)
    assert await (await boot()).get(rt_closure, "a")(0.5) == 6
    delays = [b - a for a, b in pairwise(attempts)]
    assert 50 <= min(delays) < max(delays) - 0.1 < 101


@pytest.mark.parametrize("job", [rt_call, rt_holds], ids=["unlimited", "hold"])
@stops_worker
async def test_a_final_error_fails_the_step_at_once(boot, job):
    errors.append(KeyError("x"))
    with pytest.raises(StepFailed, match="KeyError: 'x'") as failed:
        await (await boot()).get(job, "a")()
    assert (failed.value.error_type, len(attempts)) == ("KeyError", 1)


@stops_worker
async def test_step_failed_names_the_last_error_and_does_not_wait_for_its_delay(boot):
    errors.extend([OSError(), OSError(), Throttled(3_600)])
    with pytest.raises(StepFailed) as failed:
        await asyncio.wait_for((await boot()).get(rt_thrice, "a")(), 60)
    assert failed.value.error_type == "Throttled"


@stops_worker
async def test_a_long_delay_passivates_the_run_and_survives_wake_ups_and_restarts(boot):
    """github.com/temporalio/temporal/pull/6063: the longest delay had cut the error's own delay."""
    errors.append(Throttled(600))
    system = await boot()
    await system.get(rt_listens, "a").start()
    for restarts in (False, True, False, True):
        await asyncio.sleep(20)
        status = await system.get(rt_listens, "a").status()
        assert (status.phase, status.step, status.attempt, status.error) == (
            "waiting",
            "rt_thrice",
            1,
            "Throttled: 600",
        )
        assert status.waiting_for[-1].startswith("attempt 2 of rt_thrice at 20")
        system = await boot() if restarts else system
        await system.get(rt_listens, "a").signal(Approval())
    assert await system.get(rt_listens, "a").result() == 2
    assert_delays(600)


@pytest.mark.parametrize(("delay_s", "restarts"), [(4, False), (600, False), (600, True)])
@stops_worker
async def test_resume_cuts_one_delay_short(boot, delay_s, restarts):
    errors.extend([Throttled(delay_s), Throttled(100)])
    system = await boot()
    await system.get(rt_thrice, "a").start()
    await asyncio.sleep(1)
    job = (await boot() if restarts else system).get(rt_thrice, "a")
    for _ in range(2):
        await job.resume(idempotency_key="once")
        await asyncio.sleep(10)
    assert await job.result() == 3
    assert attempts[1] - attempts.pop(0) < delay_s / 2
    assert_delays(100)


@stops_worker
async def test_a_paused_run_makes_no_attempt_when_its_delay_ends(boot):
    errors.append(Throttled(60))
    job = (await boot()).get(rt_call, "a")
    await job.start()
    await asyncio.sleep(10)
    await job.pause("maintenance")
    await asyncio.sleep(100)
    assert len(attempts) == 1
    await job.resume()
    assert await job.result() == 2


@stops_worker
async def test_a_held_step_gets_its_attempts_again(boot):
    errors.extend([Throttled(10), Throttled(600), Throttled(10)])
    job = (await boot()).get(rt_holds, "a")
    await job.start()
    await reaches(job, "held")
    await job.resume()
    await job.result()
    assert_delays(10, 0, 10)


@pytest.mark.parametrize(
    ("end", "reason"),
    [
        ("success", None),
        ("rejection", RetryDeclined("no", card="x")),
        ("huge", Rejected("RetryDeclined: no")),
        ("timeout", RunCancelled("time was up")),
        ("cancel", RunCancelled("the run was cancelled")),
    ],
)
@stops_worker
async def test_a_delay_ends_with_the_run_and_the_compensation_learns_why(boot, end, reason):
    """github.com/hatchet-dev/hatchet/pull/1132: timeouts and cancellations got stuck with backoff."""
    errors.append(Throttled(3_600))
    run = (await boot()).get(rt_saga, "a")
    await run.start(end)
    await asyncio.sleep(10)
    if end == "cancel":
        await run.cancel()
    await asyncio.sleep(60)
    assert len(reasons) == 1
    run = (await boot()).get(rt_saga, "a")
    await run.resume()
    with suppress(Rejected):
        await run.result()
    assert [each and (type(each), vars(each)) for each in reasons] == [reason and (type(reason), vars(reason))] * 3
    assert len(attempts) == 1


async def test_a_delay_survives_fail_overs_and_a_hand_off(simulated_cluster):
    errors[:], attempts[:] = [OSError()], []
    cluster = await simulated_cluster(nodes=2)
    run = cluster.get(rt_closure, "a")
    await cluster.surely(lambda: run.start(0.0))
    for node in ("node-1", "node-2"):
        await asyncio.sleep(15)
        cluster.crash(node)
        await asyncio.sleep(15)
        cluster.start(node)
    assert await cluster.surely(run.result) == 2
    assert_delays(100)


async def test_the_history_of_endless_short_delays_stops_growing(actor_system):
    errors[:] = [Throttled(6)] * 150
    system = await actor_system()
    await system.get(rt_call, "a").start()
    counts = []
    for seconds in (650, 200):
        await asyncio.sleep(seconds)
        counts.append(len((await system.store.read_events("job.rt_call/a", after=0, limit=5_000)).sequences))
    assert 0 < counts[0] == counts[1]


@pytest.mark.parametrize(
    ("asked", "delay_s"),
    [(nan, 2), (-1, 2), ("soon", 2), ([], 2), (10**400, 2), (0, 0.02), ("120", 120), (inf, 86_400), (2e9, 86_400)],
    ids=lambda value: str(value)[:8],
)
def test_a_bad_delay_is_ignored_or_bounded(asked, delay_s):
    assert next_delay_s(POLICY, 1, failure_of(Throttled(asked), POLICY).delay_s, WorkflowSettings(), None) == delay_s


def test_a_raising_delay_function_does_not_hide_the_error():
    kind, text, delay_s = failure_of(Throttled(), POLICY)
    assert (kind, delay_s, step_failed("", text).error_type) == ("failed", None, "Throttled")
    assert "Retry.delay was ignored after IndexError" in text


def test_final_looks_into_groups_and_yields_to_hold_run():
    assert failure_of(ExceptionGroup("", [OSError(), ExceptionGroup("", [KeyError()])]), POLICY)[:2] == (
        "final",
        "KeyError",
    )
    assert failure_of(ExceptionGroup("", [OSError()]), POLICY).kind == "failed"
    assert failure_of(HoldRun("wait"), Retry(final=(Exception,))).kind == "held"


@given(st.floats(0.001, 100), st.floats(1, 1_000), st.floats(100, 1e7), st.floats(0, 1), st.integers(1, 2_000))
def test_delays_equal_a_model(first_s, factor, max_s, jitter, failures):
    """github.com/App-vNext/Polly/issues/1866, github.com/Netflix/titus-control-plane/pull/486: the power overflowed."""
    retry, expected = Retry(first_s=first_s, factor=factor, max_s=max_s, jitter=jitter), first_s
    for _ in range(failures - 1):
        expected = min(expected * factor, max_s)
    node = WorkflowSettings(), lambda: 0.5
    assert next_delay_s(retry, failures, None, *node) == pytest.approx(expected * (1 - jitter / 2))
    assert next_delay_s(retry, failures, 500, *node) == pytest.approx(500 * (1 + jitter / 2))


def test_unset_fields_come_from_the_node():
    node = tuned(WorkflowSettings, retry_first_s=3, retry_max_s=10)
    assert [next_delay_s(Retry(), n, None, node, None) for n in (1, 2, 3, 10**6)] == [3, 6, 10, 10]


@pytest.mark.parametrize(
    "fields",
    [
        {"first_s": 0},
        {"first_s": 2, "max_s": 1},
        {"max_s": inf},
        {"factor": None},
        {"jitter": nan},
        {"final": KeyError},
        {"final": ("KeyError",)},
        {"delay": 5},
        {"delay": attempt},
    ],
)
def test_a_bad_policy_is_rejected(fields):
    with pytest.raises(DeclarationError, match=f"Retry has {next(iter(fields))}="):
        Retry(**fields)


def test_misuse_is_explained():
    with pytest.raises(DeclarationError, match=r"retry=3.*attempts="):
        step(retry=3)(attempt)
    with pytest.raises(RuntimeError, match="outside of a workflow step"):
        step_attempt()
    assert compensation_reason() is None
