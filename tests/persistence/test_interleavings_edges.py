"""Promises P2, P3, P9, P10: tasks left behind, shared lists, full queues, and programs that have changed meanwhile."""

import asyncio
import gc
import threading
from contextvars import copy_context
from typing import Any, ClassVar

import pytest

from actorkit import (
    Event,
    OutcomeUnknown,
    Overloaded,
    PersistentActor,
    Rejected,
    State,
    Unavailable,
    applies,
    command,
    field,
    query,
)
from actorkit.persistence.calls import Call
from tests.persistence.actors import Account, AccountState, Noted, Put, Taken
from tests.persistence.kit import Nodes, outcome, sent, start, turns
from tests.support.waiting import spin_until

pytestmark = pytest.mark.thorough


class Full(Rejected, code="interleavings.full"):
    """No more of them."""


class Added(Event, name="interleavings.added"):
    item: str


class Items(State):
    items: list[str] = field(default_factory=list[str])

    @applies(Added)
    def added(self, event: Added) -> None:
        self.items.append(event.item)


class Shelf(PersistentActor[Items, Added], name="interleavings.shelf"):
    @command
    def add(self, item: str) -> None:
        self.emit(Added(item))

    @command
    def add_to_full(self) -> None:
        raise Full("no room", items=self.state.items)

    @query
    def items(self) -> list[str]:
        return self.state.items


class Threads:
    """What the leaky one's thread and its handlers tell each other."""

    begin: ClassVar = threading.Event()
    ended: ClassVar = threading.Event()
    errors: ClassVar[list[str]] = []


class Leaky(PersistentActor[Items, Added], name="interleavings.leaky"):
    """Leaves tasks, callbacks and threads behind."""

    left: ClassVar[list[asyncio.Future[Any]]] = []
    begin: ClassVar[asyncio.Event]

    async def _later(self) -> None:
        await self.begin.wait()
        self.emit(Added("leaked"))

    def _called_back(self, future: asyncio.Future[Any]) -> None:
        try:
            self.send(self.get(Account, "a").note("leaked"))
        except RuntimeError as error:
            future.set_exception(error)

    @command
    def leak(self) -> None:
        loop = asyncio.get_running_loop()
        called_back = loop.create_future()
        loop.call_soon(self._called_back, called_back)
        self.left.extend([loop.create_task(self._later()), called_back])

    def _in_a_thread(self) -> None:
        assert Threads.begin.wait(10)
        try:
            self.emit(Added("leaked"))
        except RuntimeError as error:
            Threads.errors.append(str(error))
        finally:
            Threads.ended.set()

    @command
    def leak_to_a_thread(self) -> None:
        # As asyncio.to_thread does it.
        threading.Thread(target=copy_context().run, args=(self._in_a_thread,)).start()

    @command
    def add_beside_the_thread(self) -> list[str]:
        self.emit(Added("first"))
        Threads.begin.set()
        assert Threads.ended.wait(10)
        self.emit(Added("second"))
        return self.state.items

    @command
    def add(self) -> list[str]:
        self.emit(Added("first"), Added("second"))
        return self.state.items


@pytest.mark.verifies("P2")
async def test_what_a_handler_left_behind_decides_nothing_for_another_command(nodes: Nodes) -> None:
    """The other command is on its way to the journal meanwhile."""
    journal = nodes.journal()
    system = await nodes.start(journal)
    leaky = system.get(Leaky, "l")
    Leaky.begin = asyncio.Event()
    await leaky.leak()
    journal.hold()
    other = start(leaky.add())
    await spin_until(lambda: journal.held)
    Leaky.begin.set()
    for left in Leaky.left:
        with pytest.raises(RuntimeError, match="task or thread"):
            await left
    Leaky.left.clear()
    journal.let_go()
    assert await other == ["first", "second"]
    assert len(await journal.inner.read_stream("interleavings.leaky/l", after=0, limit=9)) == 2


@pytest.mark.verifies("P2")
async def test_a_thread_that_a_handler_left_behind_emits_nothing_into_another_command(nodes: Nodes) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal)
    leaky = system.get(Leaky, "t")
    await leaky.leak_to_a_thread()
    assert await leaky.add_beside_the_thread() == ["first", "second"]
    assert ["task or thread" in error for error in Threads.errors] == [True]
    assert len(await journal.inner.read_stream("interleavings.leaky/t", after=0, limit=9)) == 2


async def test_an_entity_keeps_nothing_of_its_last_call(nodes: Nodes) -> None:
    system = await nodes.start(nodes.journal())
    shelf = system.get(Shelf, "tidy")
    await shelf.add("a")
    assert await shelf.items() == ["a"]
    assert await shelf.add.options(idempotency_key="k")("b") is None
    assert isinstance(await outcome(shelf.add_to_full()), Full)
    await turns()
    gc.collect()
    calls = [each for each in gc.get_objects() if isinstance(each, Call)]
    assert [call for call in calls if call.pid.id == "tidy"] == []


@pytest.mark.verifies("P5")
async def test_details_of_a_refusal_share_nothing_with_the_state(nodes: Nodes) -> None:
    """Neither what the entity does while they wait for an append, nor what their caller does, reaches the other."""
    journal = nodes.journal()
    system = await nodes.start(journal)
    shelf = system.get(Shelf, "s")
    await shelf.add("a")
    journal.hold()
    second = start(shelf.add("b"))
    refused = start(outcome(shelf.add_to_full()))
    third = start(shelf.add("c"))
    await turns()
    journal.let_go()
    refusal = await refused
    await asyncio.gather(second, third)
    assert isinstance(refusal, Full)
    assert refusal.details == {"items": ["a", "b"]}
    refusal.details["items"].clear()
    assert await shelf.items() == ["a", "b", "c"]


@pytest.mark.verifies("P9")
async def test_a_full_queue_of_the_writer_refuses_a_command_before_its_handler_runs(nodes: Nodes) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal, queue_max_appends=1)
    accounts = [system.get(Account, f"a{number}") for number in range(3)]
    for account in accounts:
        await account.balance()
    journal.hold()
    on_its_way = start(accounts[0].put(1))
    await spin_until(lambda: journal.held)
    queued = start(accounts[1].put(2))
    await turns()
    assert not system.writer.has_room
    with pytest.raises(Overloaded):
        await accounts[2].put(3)
    with pytest.raises(Overloaded):
        await accounts[2].take.options(idempotency_key="k")(3)
    assert Account.runs == ["put 1", "put 2"]
    assert await accounts[2].balance() == 0, "what needs no append is answered"
    journal.let_go()
    assert await asyncio.gather(on_its_way, queued) == [1, 2]
    assert await accounts[2].put(3) == 3


@pytest.mark.verifies("P10")
@pytest.mark.parametrize("how", ["its key", "its command id"])
async def test_a_repetition_whose_stored_reply_fits_no_longer_has_an_unknown_outcome(nodes: Nodes, how: str) -> None:
    """Between the two, a new version of the program has declared another reply type."""

    class Old(PersistentActor[AccountState, Put | Taken | Noted], name="interleavings.changed"):
        @command
        def put(self, amount: int) -> int:
            self.emit(Put(amount))
            return self.state.balance

    class New(PersistentActor[AccountState, Put | Taken | Noted], name="interleavings.changed"):
        @command
        def put(self, amount: int) -> str:
            self.emit(Put(amount))
            return f"{self.state.balance}"

        @query
        def balance(self) -> int:
            return self.state.balance

    journal = nodes.journal()
    async with nodes.running(journal) as old:
        before = old.get(Old, "x").put
        keyed = before.options(idempotency_key="k")
        assert await (keyed(5) if how == "its key" else sent(old, before(5), command_id="c")) == 5
    system = await nodes.start(nodes.journal(journal.inner))
    new = system.get(New, "x")
    if how == "its key":
        again = start(new.put.options(idempotency_key="k")(5))
    else:
        again = sent(system, new.put(5), command_id="c", attempt=2)
    with pytest.raises(OutcomeUnknown, match="return type"):
        await again
    assert await new.balance() == 5
    assert await new.put(1) == "6"


@pytest.mark.parametrize("asked", ["its key", "the number of keys", "its command id"])
async def test_a_call_that_has_ended_while_the_store_was_asked_about_it_is_not_run(
    nodes: Nodes, asked: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """P10: told that it was not executed, its caller may send another."""
    journal = nodes.journal()
    async with nodes.running(nodes.journal(journal.inner)) as earlier:
        await earlier.get(Shelf, "s").add.options(idempotency_key="other")("first")
    system = await nodes.start(journal, keys_max=1, keys_in_memory=1)
    shelf = system.get(Shelf, "s")
    before = await shelf.items()
    gate = asyncio.Event()
    if asked == "the number of keys":
        count_keys = journal.inner.count_keys

        async def slowly(stream: str, *, since_us: int) -> int:
            await gate.wait()
            found: int = await count_keys(stream, since_us=since_us)
            return found - 1

        monkeypatch.setattr(journal, "count_keys", slowly, raising=False)
    else:
        journal.reads_gate = gate
    if asked == "its command id":
        calling = sent(system, shelf.add.options(deadline_s=0.2)("late"), command_id="c1", attempt=2)
        expected: type[Exception] = OutcomeUnknown
    else:
        calling = start(shelf.add.options(idempotency_key="k", deadline_s=0.2)("late"))
        expected = Unavailable
    with pytest.raises(expected):
        await calling
    gate.set()
    assert await shelf.items() == before
    if expected is Unavailable:
        await shelf.add("next")
        assert await shelf.items() == [*before, "next"]
