"""A transaction is repeated after retention has removed the record of one of its entities. Its outcome is known."""

from datetime import timedelta

import pytest

from actorkit import (
    ActorSystem,
    Event,
    IdempotencyKeyReused,
    PersistentActor,
    Rejected,
    Run,
    State,
    StateActor,
    applies,
    call_many,
    command,
    step,
    with_retries,
    workflow,
)
from actorkit.clock import SystemClock
from actorkit.errors import UnreadableReply
from actorkit.journal.memory import MemoryJournal
from actorkit.persistence.failures import RejectionRemoved, RepliesRemoved
from actorkit.problems import Problem
from actorkit.workflow.runner.entity_step import EntityStep
from tests.workflow.kit import reaches

pytestmark = pytest.mark.thorough


class Paid(Event, name="tests.removed-paid"):
    cents: int


class Cents(State):
    cents: int = 0


class Pay(Cents):
    @applies(Paid)
    def paid(self, event: Paid) -> None:
        self.cents += event.cents


class Overspent(Rejected, code="tests.removed-overspent"): ...


class Wallet(PersistentActor[Pay, Paid], name="tests.removed-wallet"):
    @command
    def pay(self, cents: int) -> None:
        self.emit(Paid(cents))


class Budget(StateActor[Cents], name="tests.removed-budget", keep=timedelta(days=1)):
    @command
    def spend(self, cents: int) -> int:
        if cents > 1_000:
            raise Overspent("Too much.")
        self.state.cents += cents
        return self.state.cents


class Friday(SystemClock):
    def wall_us(self) -> int:
        return super().wall_us() - 3 * 86_400 * 10**6


def payment(system, id, cents=100):
    pay = system.get(Wallet, id).pay(cents)
    return system.atomically(pay, system.get(Budget, "june").spend(cents), idempotency_key=f"june-{id}")


@pytest.fixture
async def monday():
    """A system on which Ann was paid three days ago, and Bob's payment was rejected."""
    journal = MemoryJournal()
    async with ActorSystem(journal, shards=2, clock=Friday()) as system:
        await payment(system, "ann")
        await system.get(Wallet, "bob").pay(1)
        with pytest.raises(Overspent):
            await payment(system, "bob", 5_000)
    async with ActorSystem(journal) as system:
        await system.get(Budget, "june").spend(1)
        await system.retention.sweep()
        yield system


async def test_a_job_goes_on_after_a_transaction_whose_reply_is_gone(monday):
    first, second = [each async for each in call_many(payment(monday, id) for id in ("ann", "cat"))]
    assert isinstance(first.error, UnreadableReply)
    assert second.reply == (None, 201)


async def test_neither_a_retry_nor_an_http_client_repeats_it(monday):
    with pytest.raises(UnreadableReply) as caught:
        await with_retries(payment(monday, "ann"))
    assert monday.counters.transactions == 1
    assert monday.counters.transactions_unknown == 0
    problem = Problem.of(caught.value, keyed=True)
    assert problem.status == 500
    assert problem.name == "unreadable-reply"
    assert not problem.retryable


async def test_a_rejected_transaction_stays_rejected(monday):
    with pytest.raises(Rejected) as caught:
        await payment(monday, "bob", 5_000)
    assert caught.value.details == {"code": Overspent.code}


async def test_other_arguments_are_not_reported_as_executed(monday):
    with pytest.raises(IdempotencyKeyReused):
        await payment(monday, "ann", 200)


@step
async def pay_in_a_step() -> None:
    raise RepliesRemoved("june", "a reply is gone")


@workflow(name="tests.removed-payroll")
async def payroll(run: Run, in_step: bool) -> None:
    if in_step:
        await pay_in_a_step()
    await run.get(Wallet, "ann").pay(1)


@pytest.mark.parametrize("error", [None, RepliesRemoved("june", "a reply is gone"), RejectionRemoved(code="x")])
async def test_a_workflow_holds_its_run(monday, monkeypatch, error):
    def answered_with_error(self, answer):
        answer = monday.loop.create_future()
        answer.set_exception(error)
        return answered(self, answer)

    answered = EntityStep._answered
    monkeypatch.setattr(EntityStep, "_answered", answered_with_error)
    run = monday.get(payroll, "june")
    await run.start(error is None)
    await reaches(run, "held")
