"""``with_retries`` and ``call_many``."""

import asyncio
import gc
import sqlite3
from collections import deque
from contextlib import aclosing
from itertools import count, pairwise

import pytest

from actorkit import (
    ActorSystem,
    CallOutcome,
    Client,
    HandlerFailed,
    OutcomeUnknown,
    Overloaded,
    Rejected,
    RetryBudget,
    Run,
    ShardedActor,
    Unavailable,
    atomically,
    call_many,
    command,
    with_retries,
    workflow,
)
from actorkit._node import bulk
from actorkit.errors import ConfigurationError, InvalidId, UnreadableReply
from actorkit.testing import ActorSystems
from tests.node.bulk.ledgers import Ledger, entries
from tests.support.waiting import block_until, until

REFUSED = Overloaded("a queue", limit=1, retry_after_s=5)
DOWN = Unavailable("a", "its node is down")
LOST = OutcomeUnknown("a", "the answer is lost")


@workflow
async def bulk_entry(run: Run, id: str) -> int:
    return await with_retries(run.get(Ledger, id).enter(1))


class Bell(ShardedActor):
    @command
    def ring(self) -> None: ...


@pytest.fixture(autouse=True)
def budget(monkeypatch):
    monkeypatch.setattr(bulk, "_budget", RetryBudget())


class Faults:
    """Fails the next calls of a system with ``errors``. A call that ends with ``LOST`` has taken effect."""

    def __init__(self, system, monkeypatch, *errors):
        self.errors = deque(errors)
        self.times_s = []
        self._begin = type(system.region).begin
        self._loop = system.loop
        monkeypatch.setattr(type(system.region), "begin", lambda region, call: self.begin(region, call))

    def begin(self, region, call):
        self.times_s.append(self._loop.time())
        if not self.errors:
            return self._begin(region, call)
        error = self.errors.popleft()
        if error is LOST:
            self._begin(region, call)
        call.close()
        future = self._loop.create_future()
        future.set_exception(error)
        return future


async def test_a_call_with_a_key_is_repeated_and_takes_effect_once(actor_system: ActorSystems, monkeypatch):
    system = await actor_system(Ledger)
    faults = Faults(system, monkeypatch, LOST, DOWN, DOWN, REFUSED)
    assert await with_retries(next(entries(system, [7]))) == 7
    pauses_s = [later - earlier for earlier, later in pairwise(faults.times_s)]
    for pause_s, least_s in zip(pauses_s, [0.4, 0.8, 1.6, 5], strict=True):
        assert least_s <= pause_s <= 2 * least_s
    assert await system.get(Ledger, "7").entered() == [7]


async def test_a_call_without_a_key_is_repeated_only_if_it_had_no_effect(actor_system, monkeypatch):
    system = await actor_system(Ledger)
    Faults(system, monkeypatch, REFUSED, DOWN, LOST)
    with pytest.raises(OutcomeUnknown):
        await with_retries(system.get(Ledger, "a").enter(1))
    assert await system.get(Ledger, "a").entered() == [1]


async def test_a_later_refusal_does_not_hide_that_a_call_may_have_run(actor_system, monkeypatch):
    system = await actor_system(Ledger)
    faults = Faults(system, monkeypatch, LOST, *[REFUSED] * 9)
    with pytest.raises(OutcomeUnknown):
        await with_retries(next(entries(system, [7])))
    assert len(faults.times_s) == 5


async def test_retries_stop_without_budget_and_answers_earn_more(actor_system, monkeypatch):
    system = await actor_system(Ledger)
    ledger = system.get(Ledger, "a")
    faults = Faults(system, monkeypatch, *[REFUSED] * 300)
    for _ in range(200):
        with pytest.raises(Overloaded):
            await with_retries(ledger.enter(1))
    assert len(faults.times_s) == 300
    for _ in range(5):
        with pytest.raises(Rejected):
            await with_retries(ledger.enter(-1))
        with pytest.raises(HandlerFailed):
            await with_retries(ledger.crash())
    assert len(faults.times_s) == 310
    faults.errors.append(REFUSED)
    assert await with_retries(ledger.enter(1)) == 1


@pytest.mark.parametrize("is_async", [False, True])
async def test_outcomes_come_in_order_and_a_second_run_changes_nothing(actor_system, is_async):
    def calls():
        yield from entries(system, [1, -1, 2])
        yield system.get(Ledger, "bug").crash.options(idempotency_key="k")()
        yield atomically(system.get(Ledger, "1").enter(3), system.get(Ledger, "2").enter(4), idempotency_key="both")
        yield system.get(Ledger, "2").entered()

    async def async_calls():
        for call in calls():
            yield call

    system = await actor_system(Ledger)
    for _ in range(2):
        outcomes = [each async for each in call_many(async_calls() if is_async else calls())]
        assert outcomes[0] == CallOutcome("1", "import-1", 1)
        assert [each.reply for each in outcomes] == [1, None, 2, None, (3, 4), [2, 4]]
        assert isinstance(outcomes[1].error, Rejected)
        assert isinstance(outcomes[3].error, HandlerFailed)


async def test_a_call_does_not_overtake_one_that_is_repeated(actor_system, monkeypatch):
    system = await actor_system(Ledger)
    Faults(system, monkeypatch, *[DOWN] * 10, LOST, REFUSED)
    outcomes = [each async for each in call_many(entries(system, range(9), id=lambda _: "a"), in_flight_max=4)]
    assert [each.reply for each in outcomes] == list(range(9))
    assert await system.get(Ledger, "a").entered() == list(range(9))


async def test_a_lasting_outage_ends_the_loop_and_sends_no_later_call_of_the_entity(actor_system, monkeypatch):
    system = await actor_system(Ledger)
    Faults(system, monkeypatch, *[DOWN] * 20)
    with pytest.raises(Unavailable):
        await anext(call_many(entries(system, count(), id=lambda _: "a")))
    assert await system.get(Ledger, "a").entered() == []


async def test_an_unreadable_reply_is_an_outcome_and_is_not_repeated(actor_system, monkeypatch):
    system = await actor_system(Ledger)
    unreadable = UnreadableReply("1", "the reply has another type")
    faults = Faults(system, monkeypatch, unreadable)
    outcomes = [each async for each in call_many(entries(system, [1, 2]))]
    assert outcomes == [CallOutcome("1", "import-1", error=unreadable), CallOutcome("2", "import-2", 2)]
    assert len(faults.times_s) == 2


def enter(system, id, key="import"):
    return system.get(Ledger, id).enter.options(idempotency_key=key)


BAD_ROWS = {
    "a wrong type": (lambda system: enter(system, "bad")(None), "/bad' with the idempotency key 'import'"),
    "a missing value": (lambda system: enter(system, "bad")(), "/bad' with the idempotency key 'import'"),
    "a transaction": (lambda system: atomically(system.get(Ledger, "bad").enter(None)), "/bad'"),
    "a start": (lambda system: system.get(bulk_entry, "bad").start(None), "/bad'"),
    "a signal": (lambda system: system.get(bulk_entry, "bad").signal(object()), "/bad'"),
    "no id": (lambda system: enter(system, None)(1), "item 3"),
    "no key": (lambda system: enter(system, "bad", key="")(1), "item 3"),
    "no call": (lambda system: None, "item 3"),
    "the iterator": (lambda system: int("x"), "item 3"),
}


@pytest.mark.parametrize(("make", "named"), BAD_ROWS.values(), ids=BAD_ROWS)
async def test_an_error_that_ends_an_import_names_its_row(actor_system, make, named):
    def calls():
        yield from entries(system, [1, 2])
        yield make(system)

    system = await actor_system(Ledger)
    outcomes = call_many(calls())
    assert (await anext(outcomes)).reply == 1
    assert (await anext(outcomes)).reply == 2
    with pytest.raises((TypeError, ValueError, InvalidId)) as caught:
        await anext(outcomes)
    notes = "\n".join(caught.value.__notes__)
    assert named in notes
    assert "/2' with the idempotency key 'import-2'" in notes


@pytest.mark.parametrize("error", [Overloaded("a queue", limit=1), ConfigurationError("no transactions")])
async def test_a_call_that_gets_no_answer_is_named(actor_system, monkeypatch, error):
    system = await actor_system(Ledger)
    Faults(system, monkeypatch, *[error] * 20)
    with pytest.raises(type(error), match="/7' with the idempotency key 'import-7'"):
        await anext(call_many(entries(system, [7])))


@pytest.mark.thorough
def test_a_client_names_the_row_that_ends_an_import():
    with Client(lambda: ActorSystem("memory://")) as client:
        calls = (enter(client, id)(amount) for id, amount in [("a", 1), ("b", None)])
        with pytest.raises(TypeError, match=r"/b' with the idempotency key 'import'\n.* item 2"):
            list(client.call_many(calls))


async def test_a_transaction_in_doubt_is_repeated_and_takes_effect_once(actor_system, monkeypatch):
    system = await actor_system(Ledger)
    Faults(system, monkeypatch, LOST)
    both = atomically(system.get(Ledger, "a").enter(1), system.get(Ledger, "b").enter(2), idempotency_key="both")
    outcomes = [each async for each in call_many([both, system.get(Ledger, "b").entered()])]
    assert [each.reply for each in outcomes] == [(1, 2), [2]]


@pytest.mark.parametrize("turns", range(1, 5))
async def test_a_cancelled_loop_skips_no_call_of_an_entity(actor_system, turns):
    async def load():
        return [each.reply async for each in call_many(entries(system, range(3), id=lambda _: "a"))]

    system = await actor_system(Ledger)
    loading = asyncio.create_task(load())
    for _ in range(turns - 1):
        await asyncio.sleep(0)
    system.loop.call_soon(loading.cancel)
    with pytest.raises(asyncio.CancelledError):
        await loading
    assert await load() == [0, 1, 2]
    assert await system.get(Ledger, "a").entered() == [0, 1, 2]


async def test_runs_need_no_key_to_start(actor_system):
    system = await actor_system(Ledger)
    runs = [system.get(bulk_entry, "plain"), system.get(bulk_entry, "marked").with_attributes(job="import")]
    for _ in range(2):
        assert [each.error async for each in call_many(run.start("a") for run in runs)] == [None, None]
    assert [await run.result() for run in runs] == [1, 1]
    assert await system.get(Ledger, "a").entered() == [1, 1]


@pytest.mark.parametrize(
    "unsafe",
    [
        lambda system: system.get(Ledger, "a").enter(1),
        lambda system: atomically(system.get(Ledger, "a").enter(1)),
        lambda system: system.get(Bell, "a").ring(),
        lambda system: system.get(bulk_entry, "r").signal(1, start=system.get(bulk_entry, "r").start("a")),
        lambda system: asyncio.sleep(0),
        lambda system: system.get(Ledger, "a").enter,
    ],
)
async def test_a_call_that_could_take_effect_twice_is_refused_after_the_earlier_outcomes(actor_system, unsafe):
    system = await actor_system(Ledger, Bell)
    outcomes = call_many([*entries(system, [1]), unsafe(system)])
    assert (await anext(outcomes)).reply == 1
    with pytest.raises(TypeError):
        await anext(outcomes)
    assert await system.get(Ledger, "a").entered() == []


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("leaving", ["break", "close", "cancel"])
async def test_leaving_early_takes_no_more_calls_and_leaves_no_task(monkeypatch, leaving):
    """On a real loop, because the simulated one never finalizes a generator."""

    def are_running():
        return any(task.get_name() == "actorkit.call_many" for task in asyncio.all_tasks())

    async with ActorSystem("memory://", shards=2) as system:
        # Each call but the first pauses for longer than the test may take.
        faults = Faults(system, monkeypatch, Rejected(), *[Overloaded("a queue", limit=1, retry_after_s=900)] * 10)
        numbers = count()
        calls = entries(system, numbers)
        if leaving == "break":
            async for _ in call_many(calls, in_flight_max=10):
                break
            await until(lambda: not are_running())
        elif leaving == "close":
            async with aclosing(call_many(calls, in_flight_max=10)) as outcomes:
                await anext(outcomes)
        else:
            faults.errors.popleft()
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(anext(call_many(calls, in_flight_max=10)), 0.01)
        assert not are_running()
        assert next(numbers) == 10
        assert len(faults.times_s) <= 10
    gc.collect()


def test_a_client_reads_the_calls_on_the_callers_thread(tmp_path):
    db = sqlite3.connect(":memory:")

    def numbers():
        for (number,) in db.execute("VALUES (1), (2), (3), (4)"):
            yield number
        raise LookupError("the source has failed")

    with Client(lambda: ActorSystem(f"sqlite:///{tmp_path}/journal.db", shards=2)) as client:
        for _ in range(2):
            outcomes = client.call_many(entries(client, numbers(), id=lambda _: "a"), in_flight_max=3)
            assert [next(outcomes).reply for _ in range(4)] == [1, 2, 3, 4]
            with pytest.raises(LookupError):
                next(outcomes)
        assert client(with_retries(client.get(Ledger, "a").entered())) == [1, 2, 3, 4]
        with pytest.raises(TypeError, match="idempotency_key"):
            next(client.call_many([client.get(Ledger, "a").enter(5)]))
        with pytest.raises(ValueError, match="in_flight_max"):
            next(client.call_many([], in_flight_max=0))

        endless = count()
        for _ in client.call_many(entries(client, endless, id=lambda _: "b"), in_flight_max=50):
            break
        assert next(endless) <= 50
        block_until(lambda: not client.run(lambda _: any("outcome_of" in repr(task) for task in asyncio.all_tasks())))
    db.close()
