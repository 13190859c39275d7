"""A call without ``await`` holds its run, and a call that correct code leaves unused does not."""

import asyncio
import gc
import inspect
from contextlib import suppress

import pytest

from actorkit import Rejected, Run, State, StateActor, Worker, Workers, command, step, workflow
from actorkit.workflow.storage import transitions
from tests.workflow.kit import Approval, act, assert_names, effects, no_effects, reaches, settings, slow, take_back

pytestmark = pytest.mark.filterwarnings("ignore:.* was never awaited")

__all__ = ["no_effects"]


@pytest.fixture(autouse=True)
def collected():
    """Python's own warning about a dropped call must not reach a later test."""
    yield
    gc.collect()


class Cents(State):
    total: int = 0


class Purse(StateActor[Cents], name="dropped.purse"):
    @command
    def pay(self, cents: int) -> None:
        self.state.total += cents


@workflow(name="dropped-child")
async def child(run: Run) -> None:
    await act("child")


@step
async def reject() -> None:
    raise Rejected("no")


CALLS = {
    "act": lambda run: act("charged"),
    "take_back": lambda run: take_back.options(key="k")("charged"),
    "pay": lambda run: run.get(Purse, "a").pay(3),
    "start": lambda run: run.get(child, "c").start(),
    "dropped-child/c": lambda run: run.get(child, "c")(),
    "Run.do": lambda run: run.do(act("charged"), undo=take_back),
    "Run.step": lambda run: run.step("charge", lambda: act("charged")),
    "Run.wait": lambda run: run.wait(Approval),
}


@workflow(name="dropped-order")
async def order(run: Run, call: str, then: str) -> None:
    await act("packed")
    CALLS[call](run)
    if then == "ships":
        await act("shipped")
    elif then == "starts again":
        run.again(order, call, "returns")


@pytest.mark.parametrize("call", CALLS)
async def test_a_dropped_call_holds_the_run_before_its_next_step(actor_system, call):
    run = (await actor_system()).get(order, "o")
    await run.start(call, "ships")
    assert_names((await reaches(run, "held")).why, call, "await")
    assert effects == ["packed"]


@pytest.mark.parametrize("then", ["returns", "starts again"])
async def test_a_dropped_call_holds_the_run_before_its_end(actor_system, then):
    run = (await actor_system()).get(order, "o")
    await run.start("act", then)
    await reaches(run, "held")
    assert effects == ["packed"]


FIXED = []


@workflow(name="dropped-refund")
async def refund(run: Run) -> None:
    try:
        await reject()
    except Rejected:
        if FIXED:
            await take_back("paid")
        else:
            take_back("paid")
        raise


async def test_a_dropped_refund_holds_the_run_until_the_code_is_fixed(actor_system):
    FIXED.clear()
    run = (await actor_system()).get(refund, "o")
    await run.start()
    await reaches(run, "held")
    FIXED.append(True)
    await run.resume()
    await reaches(run, "refused")
    assert effects == ["not paid"]


@workflow(name="dropped-check")
async def check(run: Run, call: str) -> None:
    is_fraud = CALLS[call](run)
    if is_fraud:
        await act("blocked")


@pytest.mark.parametrize("call", ["act", "dropped-child/c", "Run.do", "Run.step", "Run.wait"])
async def test_a_call_is_no_condition(actor_system, call):
    run = (await actor_system()).get(check, "o")
    await run.start(call)
    assert_names((await reaches(run, "held")).why, call, "await")
    assert effects == []


@step
async def drops() -> None:
    await asyncio.sleep(1)
    act("charged")


@step(on=Workers("dropped-calls"))
async def drops_on_a_worker() -> None:
    act("charged")


@step
async def drops_in_a_handler() -> None:
    try:
        await reject()
    except Rejected:
        act("refunded")
        raise


async def drops_in_a_closure():
    act("charged")


STEPS = {
    "drops": lambda run: drops(),
    "drops_on_a_worker": lambda run: drops_on_a_worker(),
    "drops_in_a_handler": lambda run: drops_in_a_handler(),
    "closure": lambda run: run.step("closure", drops_in_a_closure),
}


@workflow(name="dropped-in-step")
async def in_step(run: Run, name: str) -> None:
    await STEPS[name](run)


@pytest.mark.parametrize("name", STEPS)
async def test_a_step_that_drops_a_call_holds_the_run(actor_system, name):
    system = await actor_system(settings=settings(pools="workers"))
    run = system.get(in_step, "o")
    async with Worker(system, {"dropped-calls": 1}):
        await run.start(name)
        assert_names((await reaches(run, "held")).why, name, "act", "await")


async def test_a_step_that_drops_the_call_of_an_entity_holds_the_run(actor_system):
    @step(name="dropped-payment")
    async def pay() -> None:
        system.get(Purse, "a").pay(3)

    system = await actor_system()
    await system.get(pay, "j").start()
    assert_names((await reaches(system.get(pay, "j"), "held")).why, "dropped-payment", "pay(3)")


async def returns_the_call():
    await slow("checked", 1)
    return act("charged")


async def drops_what_a_helper_returns():
    await returns_the_call()


async def drops_a_list():
    [act("charged") for _ in range(2)]


async def drops_a_wrapped_call():
    asyncio.wait_for(
        act("charged"),
        timeout=5,
    )


async def drops_on_a_condition():
    act("charged") if effects else act("paid")


async def drops_and_is_rejected():
    act("charged")
    raise Rejected("no")


async def drops_beside_an_unused_call():
    unused = act("unused")
    await slow("checked", 1)
    act("charged")
    del unused


async def compares_a_call():
    if act("charged") == "charged":
        await act("shipped")


WRONG = {
    each.__name__: each
    for each in (
        drops_what_a_helper_returns,
        drops_a_list,
        drops_a_wrapped_call,
        drops_on_a_condition,
        drops_and_is_rejected,
        drops_beside_an_unused_call,
        compares_a_call,
    )
}


@step
async def wrong_step(name: str) -> None:
    await WRONG[name]()


@workflow(name="dropped-wrong")
async def wrong(run: Run, name: str, is_in_step: bool) -> None:
    await (wrong_step(name) if is_in_step else asyncio.create_task(WRONG[name]()))


@pytest.mark.parametrize("is_in_step", [False, True])
@pytest.mark.parametrize("name", WRONG)
async def test_other_ways_to_forget_an_await_hold_the_run(actor_system, name, is_in_step):
    run = (await actor_system()).get(wrong, "o")
    await run.start(name, is_in_step)
    assert_names((await reaches(run, "held")).why, "act", "await")


async def test_a_step_on_a_worker_ends_as_before_in_a_run_of_earlier_rules(actor_system, monkeypatch):
    monkeypatch.setattr(transitions, "RULES", 5)
    system = await actor_system(settings=settings(pools="workers"))
    run = system.get(in_step, "o")
    async with Worker(system, {"dropped-calls": 1}):
        await run.start("drops_on_a_worker")
        await reaches(run, "done")


async def test_a_step_may_test_a_call_in_a_run_of_earlier_rules(actor_system, monkeypatch):
    @step(name="dropped-optional")
    async def pay() -> None:
        payment = system.get(Purse, "a").pay(3)
        if payment:
            await payment

    monkeypatch.setattr(transitions, "RULES", 5)
    system = await actor_system()
    await system.get(pay, "j").start()
    await reaches(system.get(pay, "j"), "done")


async def test_a_run_of_earlier_rules_ends_as_before(actor_system, monkeypatch):
    monkeypatch.setattr(transitions, "RULES", 5)
    system = await actor_system()
    await system.get(order, "o")("act", "ships")
    await system.get(check, "o")("act")
    await system.get(in_step, "o")("drops")
    assert effects == ["packed", "shipped", "blocked"]


async def keeps_compensations():
    compensations = []
    for name in "ab":
        await slow(name, 1)
        compensations.append(take_back(name))


async def keeps_a_call_for_a_failure():
    fallback = act("fallback")
    try:
        await slow("first choice", 1)
    except Rejected:
        await fallback


async def later(call):
    await asyncio.sleep(10)
    await call


async def cancels_tasks():
    asyncio.create_task(act("never")).cancel()
    asyncio.create_task(later(act("never"))).cancel()
    with suppress(TimeoutError):
        await asyncio.wait_for(later(act("never")), 1)


async def closes_a_call():
    act("never").close()


async def awaits_what_is_a_coroutine():
    result = act("awaited")
    assert inspect.iscoroutine(result)
    await result


def checked(name):
    if not name:
        raise Rejected("no name")
    return name


async def is_rejected_between_calls():
    await asyncio.gather(act("never"), act(checked("")))


async def keeps_one_compensation():
    compensations = []
    await slow("booked", 1)
    compensations.append(take_back("booked"))


async def withdraws_a_compensation():
    compensations = [take_back("never")]
    await act("booked")
    compensations.pop()


async def returns_early():
    calls = [act("never") for _ in range(3)]
    if len(calls) < 5:
        return
    await asyncio.gather(*calls)


async def leaves_a_loop():
    for is_due, call in [(False, act("never")), (True, act("due")), (True, act("never"))]:
        if is_due:
            await call
            break


async def replaces_a_default():
    call = act("never")
    if effects:
        call = act("express")
    await call


async def picks_from_a_table():
    await {"post": act("post"), "courier": act("never")}["post"]


async def only_if(is_wanted, call):
    if is_wanted:
        await call


async def passes_a_call_to_a_helper():
    await only_if(False, act("never"))


async def catches_an_error_between_calls():
    with suppress(Rejected):
        await asyncio.gather(act("never"), act(checked("")))


async def stops_at_the_shorter_list():
    for _, call in zip([1], [act("due"), act("never")], strict=False):
        await call


async def collects_garbage():
    cycle = [act("never")]
    cycle.append(cycle)
    del cycle
    gc.collect(1)


CORRECT = {
    each.__name__: each
    for each in (
        keeps_compensations,
        keeps_a_call_for_a_failure,
        cancels_tasks,
        closes_a_call,
        awaits_what_is_a_coroutine,
        is_rejected_between_calls,
        keeps_one_compensation,
        withdraws_a_compensation,
        returns_early,
        leaves_a_loop,
        replaces_a_default,
        picks_from_a_table,
        passes_a_call_to_a_helper,
        catches_an_error_between_calls,
        stops_at_the_shorter_list,
        collects_garbage,
    )
}


@step
async def correct_step(name: str) -> None:
    await CORRECT[name]()


@workflow(name="dropped-correct")
async def correct(run: Run, name: str, is_in_step: bool) -> None:
    for call in CALLS.values():
        call(run).close()
    await run.do(act("first"), undo=run.get(child, "unused")())
    run.commit()
    with suppress(Rejected):
        await (correct_step(name) if is_in_step else asyncio.create_task(CORRECT[name]()))


@pytest.mark.parametrize("is_in_step", [False, True])
@pytest.mark.parametrize("name", CORRECT)
async def test_correct_code_may_leave_a_call_unused(actor_system, name, is_in_step):
    run = (await actor_system()).get(correct, "o")
    await run.start(name, is_in_step)
    await reaches(run, "done")
    assert "never" not in effects
