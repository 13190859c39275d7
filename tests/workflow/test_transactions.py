"""A transaction is one step of a workflow."""

import asyncio
from datetime import timedelta

import pytest

from actorkit import (
    OutcomeUnknown,
    PersistentActor,
    Rejected,
    Run,
    RunCancelled,
    Schedule,
    atomically,
    command,
    query,
    workflow,
)
from actorkit._node.admin.run_timeline import read_run
from actorkit._node.built_in import BUILT_IN_TYPES
from actorkit.journal.memory import MemoryJournal
from actorkit.testing.forwarding import ForwardingStore
from actorkit.workflow.storage.entity import RunEntity
from tests.support.waiting import until
from tests.transactions.bank import NotYet, Wallet
from tests.workflow.kit import Approval, act, assert_names, effects, no_effects, reaches, restarted  # noqa: F401
from tests.workflow.tills import Booked, Cash, Till, TillBusy, TillShort, cents_of

MOVE = "atomically(Till.take, Till.put)"
plan = {}
"""What the workflows do. Changing it is like deploying other code."""


@pytest.fixture(autouse=True)
def first_release():
    plan.clear()
    plan.update(to="bob", cents=5, fails=False)


def move(run, source, target, cents):
    return run.atomically(run.get(Till, source).take(cents), run.get(Till, target).put(cents))


@workflow(name="tx-pay")
async def pay(run: Run) -> list[int]:
    moved = await move(run, "ann", plan["to"], plan["cents"])
    seen = await atomically(run.get(Till, "ann").cents(), run.get(Till, plan["to"]).cents())
    if plan["fails"]:
        raise LookupError("a bug")
    await run.wait(Approval)
    assert type(moved) is type(seen) is tuple
    return [*moved, *seen]


async def test_a_replay_gets_the_stored_replies_and_repeats_nothing(actor_system):
    system = await actor_system()
    await system.get(pay, "p").start()
    await reaches(system.get(pay, "p"), "waiting")
    await system.get(Till, "bob").put(1)
    system = await restarted(actor_system, system)
    await system.get(pay, "p").signal(Approval())
    assert await system.get(pay, "p").result() == [95, 105, 95, 105]
    assert await cents_of(system, "ann", "bob") == [95, 106]


@pytest.mark.parametrize(("change", "named"), [({"cents": 6}, "other arguments"), ({"to": "cyd"}, "(ann, cyd)#1")])
async def test_other_calls_on_replay_hold_the_run(actor_system, change, named):
    system = await actor_system()
    await system.get(pay, "p").start()
    await reaches(system.get(pay, "p"), "waiting")
    plan.update(change)
    system = await restarted(actor_system, system)
    await system.get(pay, "p").signal(Approval())
    status = await reaches(system.get(pay, "p"), "held")
    assert_names(status.why, "Non-determinism", f"{MOVE} of (ann, bob)#1", named)
    assert await cents_of(system, "ann", "bob", "cyd") == [95, 105, 100]


def release_of_a_drawer(*, has_note):
    class Drawer(PersistentActor[Cash, Booked], name="tx-drawer"):
        if has_note:

            @command
            def put(self, cents: int, note: str = "") -> int:
                self.emit(Booked(cents))
                return self.state.cents
        else:

            @command
            def put(self, cents: int) -> int:
                self.emit(Booked(cents))
                return self.state.cents

    @workflow(name="tx-fill")
    async def fill(run: Run) -> tuple[int, int]:
        filled = await run.atomically(run.get(Drawer, "a").put(1), run.get(Drawer, "b").put(2))
        await run.wait(Approval)
        return filled

    return Drawer, fill


async def test_a_new_parameter_with_a_default_fits_the_history(actor_system):
    drawer, fill = release_of_a_drawer(has_note=False)
    system = await actor_system(drawer, fill.runs)
    await system.get(fill, "f").start()
    await reaches(system.get(fill, "f"), "waiting")
    drawer, fill = release_of_a_drawer(has_note=True)
    system = await restarted(actor_system, system, drawer, fill.runs)
    await system.get(fill, "f").signal(Approval())
    assert await system.get(fill, "f").result() == (101, 102)


@workflow(name="tx-overdraw")
async def overdraw(run: Run, is_remembered: bool) -> tuple[str, int | None, int | None]:
    ann, bob = run.get(Till, "ann"), run.get(Till, "bob")
    try:
        await run.atomically(ann.put(1), bob.cents(), bob.take(101) if is_remembered else bob.put_off())
    except (TillShort, TillBusy) as error:
        await run.wait(Approval)
        return type(error).__name__, error.call_index, error.details.get("has")
    raise AssertionError("It was not rejected.")


@pytest.mark.parametrize(("is_remembered", "result"), [(True, ("TillShort", 2, 100)), (False, ("TillBusy", 2, None))])
async def test_a_rejection_keeps_its_class_and_index_on_replay(actor_system, is_remembered, result):
    system = await actor_system()
    await system.get(overdraw, "o").start(is_remembered)
    await reaches(system.get(overdraw, "o"), "waiting")
    await system.get(Till, "bob").put(50)
    system = await restarted(actor_system, system)
    await system.get(overdraw, "o").signal(Approval())
    assert await system.get(overdraw, "o").result() == result
    assert await cents_of(system, "ann", "bob") == [100, 150]


@workflow(name="tx-order")
async def order(run: Run, shape: str, cents: int) -> None:
    ann, bob = run.get(Till, "ann"), run.get(Till, "bob")
    if shape == "both":
        await run.do(move(run, "ann", "bob", cents), undo=move(run, "bob", "ann", cents))
    elif shape == "result":
        await run.do(move(run, "ann", "bob", cents), undo=lambda left: move(run, "bob", "ann", 100 - left[0]))
    elif shape == "step":
        await run.do(move(run, "ann", "bob", cents), undo=bob.tip("ann", cents))
    else:
        await run.do(ann.tip("bob", cents), undo=move(run, "bob", "ann", cents))
    await run.wait(Approval)


@pytest.mark.parametrize("shape", ["both", "result", "step", "compensation"])
async def test_a_transaction_is_a_step_a_compensation_or_both(actor_system, shape):
    system = await actor_system()
    await system.get(order, "o").start(shape, 5)
    await reaches(system.get(order, "o"), "waiting")
    system = await restarted(actor_system, system)
    await asyncio.sleep(1)
    assert await cents_of(system, "ann", "bob") == [95, 105]
    await system.get(order, "o").cancel()
    with pytest.raises(RunCancelled):
        await system.get(order, "o").result()
    await asyncio.sleep(1)
    assert await cents_of(system, "ann", "bob") == [100, 100]


async def test_a_rejected_transaction_is_not_compensated(actor_system):
    system = await actor_system()
    with pytest.raises(TillShort):
        await system.get(order, "o")("both", 101)
    assert (await system.get(order, "o").status()).phase == "refused"
    assert await cents_of(system, "ann", "bob") == [100, 100]


async def test_a_rejected_compensation_changes_no_entity_and_leaves_the_run_stuck(actor_system):
    system = await actor_system()
    run = system.get(order, "o")
    await run.start("both", 5)
    await reaches(run, "waiting")
    await system.get(Till, "bob").take(105)
    await run.cancel()
    await reaches(run, "stuck")
    assert await cents_of(system, "ann", "bob") == [95, 0]


async def test_the_operator_sees_the_transaction_and_its_compensation_by_name(actor_system):
    system = await actor_system()
    for id in "ab":
        await system.get(order, id).start("both", 5)
        await reaches(system.get(order, id), "waiting")
    assert await system.get(order, "a").terminate("why not") == [f"{MOVE} of (bob, ann) for {MOVE} of (ann, bob)#1"]
    await system.get(order, "b").cancel()
    await reaches(system.get(order, "b"), "refused")
    timeline = await read_run(system.store, "tx-order/b")
    assert [(each.kind, each.title, each.value) for each in timeline.entries if each.key] == [
        ("step", f"{MOVE} of (ann, bob)", [90, 110]),
        ("compensation", f"{MOVE} of (bob, ann)", [105, 95]),
    ]


class Gated(ForwardingStore):
    """Holds back the commit of a transaction until `opened` is set."""

    def __init__(self):
        super().__init__(MemoryJournal())
        self.reached, self.opened = asyncio.Event(), asyncio.Event()

    async def append(self, batch):
        if any(append.promises for append in batch):
            self.reached.set()
            await self.opened.wait()
        return await super().append(batch)


@pytest.mark.parametrize("takes_s", [0.1, 5])
async def test_a_cancellation_waits_for_the_transaction_in_flight_and_compensates_it(actor_system, takes_s):
    system = await actor_system(journal=(store := Gated()))
    run = system.get(order, "o")
    await run.start("both", 5)
    await store.reached.wait()
    asyncio.get_running_loop().call_later(takes_s, store.opened.set)
    await run.cancel()
    with pytest.raises(RunCancelled):
        await run.result()
    assert await cents_of(system, "ann", "bob") == [100, 100]
    assert [len(await store.read_stream(f"Till/{id}", after=0, limit=9)) for id in ("ann", "bob")] == [2, 2]


@workflow(name="tx-crowd")
async def crowd(run: Run) -> None:
    await asyncio.gather(*(move(run, *pair, 1) for pair in [("ann", "bob"), ("bob", "ann"), ("ann", "bob")] * 5))


async def test_concurrent_equal_transactions_are_different_steps(actor_system):
    system = await actor_system()
    await asyncio.gather(system.get(crowd, "a")(), system.get(crowd, "b")())
    assert await cents_of(system, "ann", "bob") == [90, 110]


@pytest.mark.parametrize("to", [MOVE, f"{MOVE} of (ann, a/b.c)", f"{MOVE} of (ann, a/b.c)#1"])
@pytest.mark.parametrize(("cents", "left"), [(5, [95, 105]), (7, [88, 112])])
async def test_a_forced_rewind_repeats_a_transaction_only_with_other_arguments(actor_system, to, cents, left):
    plan.update(fails=True, to="a/b.c")
    system = await actor_system()
    run = system.get(pay, "p")
    await run.start()
    assert (await reaches(run, "held")).step == "snapshot(Till.cents)"
    with pytest.raises(Rejected, match="effects would remain"):
        await run.rewind(to)
    plan.update(fails=False, cents=cents)
    assert await run.rewind(to, force=True) == [f"{MOVE} of (ann, a/b.c)#1", "snapshot(Till.cents) of (ann, a/b.c)#1"]
    await run.signal(Approval())
    assert await run.result() == left * 2


async def test_a_rewind_drops_a_snapshot_without_force(actor_system):
    plan.update(fails=True, to="a/b.c")
    system = await actor_system()
    run = system.get(pay, "p")
    await run.start()
    status = await reaches(run, "held")
    await system.get(Till, "ann").put(1)
    plan.update(fails=False)
    await run.rewind(status.step)
    await run.signal(Approval())
    assert await run.result() == [95, 105, 96, 105]


@workflow(name="tx-misuse")
async def misuse(run: Run, how: str) -> None:
    ann = run.get(Till, "ann")
    if how == "key":
        await run.atomically(ann.put(1), ann.put(2), idempotency_key="k")
    elif how == "function":
        await run.atomically(ann.put(1), act("x"))
    elif how == "run":
        await run.atomically(ann.put(1), run.get(pay, "p").cancel())
    elif how == "large":
        await run.atomically(ann.put(1), ann.padding(300_000))
    elif how == "larger":
        await run.atomically(ann.put(1), ann.padding(600_000), ann.padding(600_000))
    else:
        await run.step("inside", lambda: run.atomically(ann.put(1), ann.put(2)))


@pytest.mark.parametrize(
    ("how", "named"),
    [
        ("key", "Remove the key"),
        ("function", "TypeError"),
        ("run", "tx-pay"),
        ("closure", "outside of its workflow"),
        ("large", "needs a fix before a retry"),
        ("larger", "needs a fix before a retry"),
    ],
)
async def test_a_misused_transaction_holds_the_run_without_effect(actor_system, how, named):
    system = await actor_system()
    await system.get(misuse, "m").start(how)
    assert named in (await reaches(system.get(misuse, "m"), "held")).why
    assert (await cents_of(system, "ann"), effects) == ([100], [])


async def test_built_in_entities_take_no_part_in_transactions(actor_system):
    assert not any(cls.__is_user_entity__ for cls in [RunEntity, *(each.cls for each in BUILT_IN_TYPES.values())])
    system = await actor_system()
    with pytest.raises(TypeError, match=r"actorkit\.schedule"):
        system.atomically(system.get(Till, "ann").put(1), system.get(Schedule, "s").pause())


async def test_a_first_attempt_that_its_retry_has_overtaken_has_no_effect(actor_system):
    """A retry in another order reaches the first entity from another node, so no connection keeps the two in order."""
    system = await actor_system()
    coordinator, delayed = system.region._coordinator, []

    def delay(hop):
        delayed.append(hop)
        coordinator.begin = system.region.begin
        coordinator.levels.learn({"Till/ann": 1})
        answer = asyncio.get_running_loop().create_future()
        answer.set_exception(OutcomeUnknown(str(hop.pid), "its node is frozen"))
        return answer

    coordinator.begin = delay
    await system.get(pay, "p").start()
    await reaches(system.get(pay, "p"), "waiting")
    assert await cents_of(system, "ann", "bob") == [95, 105]
    await system.region.begin(delayed[0])
    assert await cents_of(system, "ann", "bob") == [95, 105]


@workflow(name="tx-reward")
async def reward(run: Run) -> None:
    await run.atomically(run.get(Wallet, "a").need(1), run.get(Wallet, "b").deposit(1))


async def test_a_late_first_attempt_does_not_commit_after_the_run_has_seen_a_rejection(actor_system):
    system = await actor_system(Wallet)
    coordinator, delayed = system.region._coordinator, []

    def delay(hop):
        delayed.append(hop)
        coordinator.begin = keep_order
        coordinator.levels.learn({str(hop.pid): 1})
        answer = asyncio.get_running_loop().create_future()
        answer.set_exception(OutcomeUnknown(str(hop.pid), "its connection is stalled"))
        return answer

    def keep_order(hop):
        if delayed and delayed[0].pid == hop.pid:
            system.region.begin(delayed.pop())
        return system.region.begin(hop)

    coordinator.begin = delay
    with pytest.raises(NotYet):
        await system.get(reward, "r")()
    await system.get(Wallet, "a").deposit(1)
    await asyncio.gather(*map(system.region.begin, delayed))
    assert await system.get(Wallet, "b").balance() == 0


class Basket(PersistentActor[Cash, Booked], keep_deleted=timedelta(days=1)):
    @command
    def empty(self) -> None:
        self.emit(Booked(-self.state.cents))

    @query
    def total(self) -> int:
        return self.state.cents

    @command
    def discard(self) -> None:
        self.delete()


@workflow(name="tx-check-out")
async def check_out(run: Run) -> None:
    await run.atomically(run.get(Basket, "b").empty(), run.get(Till, "shop").put(100))
    await run.get(Basket, "b").discard()
    await run.wait(Approval)
    if plan["fails"]:
        raise LookupError("a bug")


async def test_a_rewind_does_not_repeat_a_transaction_whose_first_entity_was_removed(actor_system):
    plan.update(fails=True)
    system = await actor_system(Basket)
    run = system.get(check_out, "c")
    await run.start()
    await reaches(run, "waiting")
    actor_system.clock.jump(timedelta(days=2).total_seconds())
    await system.retention.sweep()
    assert [each.type for each in await system.store.read_stream("Basket/b", after=0, limit=9)] == ["actorkit.Deleted"]
    await run.signal(Approval())
    await reaches(run, "held")
    plan.update(fails=False)
    await run.rewind("atomically(Basket.empty, Till.put)", force=True)
    await run.result()
    assert await cents_of(system, "shop") == [200]


@workflow(name="tx-total")
async def check_total(run: Run) -> None:
    await run.atomically(run.get(Basket, "b").total(), run.get(Basket, "b").empty(), run.get(Till, "shop").put(100))
    await run.get(Basket, "b").discard()
    await run.wait(Approval)
    raise LookupError("a bug")


async def test_a_rewind_is_held_if_retention_has_removed_a_reply_of_its_transaction(actor_system):
    system = await actor_system(Basket)
    run = system.get(check_total, "c")
    await run.start()
    await reaches(run, "waiting")
    actor_system.clock.jump(timedelta(days=2).total_seconds())
    await system.retention.sweep()
    await run.signal(Approval())
    await reaches(run, "held")
    await run.rewind("atomically(Basket.total, Basket.empty, Till.put)", force=True)

    async def names_the_entity():
        status = await run.status()
        return status.phase == "held" and "Basket/b" in status.why

    await until(names_the_entity)
    assert await cents_of(system, "shop") == [200]
