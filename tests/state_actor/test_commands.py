"""What a command, a query and a published method may do to the state of a ``StateActor``."""

import asyncio
import collections
import dataclasses
from datetime import datetime, timedelta
from decimal import Decimal
from typing import Annotated, Any, TypeVar
from uuid import uuid4
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest

from actorkit import (
    HandlerFailed,
    PersistentActor,
    Rejected,
    Run,
    State,
    StateActor,
    command,
    field,
    published,
    query,
    workflow,
    writes,
)
from actorkit.errors import ConfigurationError, DeclarationError, VersionNotReached
from actorkit.journal.memory import MemoryJournal
from actorkit.persistence.history import read_history
from actorkit.testing.faulty_journal import BatchFault, FaultyJournal
from tests.state_actor.kit import Booked, Count, Counter, Ledger, Sum, restarted, versions
from tests.support.waiting import until


async def test_the_state_is_durable_before_the_reply(actor_system):
    journal = FaultyJournal(MemoryJournal())
    system = await actor_system(Counter, journal=journal)
    counter = system.get(Counter, "a")
    await counter.add(1)
    journal.faults.append(BatchFault.HANG)
    adding = asyncio.ensure_future(counter.add(2))
    await until(lambda: journal.hung)
    assert not adding.done()
    await journal.release_hung()
    assert await adding == 3
    system = await restarted(actor_system, system, Counter)
    assert await system.get(Counter, "a").read() == Count(3)


async def test_a_command_that_leaves_the_stored_state_stores_nothing(actor_system):
    system = await actor_system(Counter)
    counter = system.get(Counter, "a")
    await counter.read()
    assert await versions(system.store, "a") == []
    await counter.add(0)
    await counter.add(0)
    assert await versions(system.store, "a") == [1]
    await counter.add(1)
    await counter.add(0)
    await counter.replace(1)
    assert await versions(system.store, "a") == [1, 2]


async def test_a_rejection_or_an_exception_undoes_the_change_without_a_recovery(actor_system):
    system = await actor_system(Counter)
    counter = system.get(Counter, "a")
    await counter.add(1)
    recoveries = system.region.services.counters.recoveries
    with pytest.raises(Rejected):
        await counter.add(-5)
    with pytest.raises(HandlerFailed, match="on purpose"):
        await counter.crash()
    assert await counter.read() == Count(1)
    assert system.region.services.counters.recoveries == recoveries


async def test_a_failed_deletion_is_undone(actor_system):
    counter = (await actor_system(Counter)).get(Counter, "a")
    await counter.add(1)
    with pytest.raises(HandlerFailed):
        await counter.crash(deletes=True)
    assert await counter.read() == Count(1)


@pytest.mark.parametrize("fault", [BatchFault.UNCERTAIN_LOST, BatchFault.UNCERTAIN_STORED, BatchFault.UNAVAILABLE])
async def test_each_command_counts_once_through_a_failed_commit(actor_system, fault):
    journal = FaultyJournal(MemoryJournal())
    counter = (await actor_system(Counter, journal=journal)).get(Counter, "a")
    await counter.add(1)
    journal.faults.append(fault)
    assert await asyncio.gather(counter.add(1), counter.add(1), counter.add(1)) == [2, 3, 4]
    assert await counter.read() == Count(4)


async def test_an_id_can_be_used_again_after_its_deletion(actor_system):
    system = await actor_system(Counter)
    counter = system.get(Counter, "a")
    view = system.view(Counter.total)
    await counter.close()  # It has never been stored.
    await counter.add(5)
    await counter.add_later(100, after_s=1)
    assert await counter.close() == Count(5)
    await asyncio.sleep(5)
    assert view.get("a") is None
    assert await counter.add(1) == 1
    assert await counter.close(then=7) == Count(1)
    system = await restarted(actor_system, system, Counter)
    assert await system.get(Counter, "a").read() == Count(7)
    assert await system.get(Counter, "a").current_version() == 7


async def test_a_reminder_sees_the_latest_state_and_may_delete_the_entity(actor_system):
    system = await actor_system(Counter)
    counter = system.get(Counter, "a")
    await counter.add_later(10, after_s=60)
    await counter.close_later(after_s=120)
    await counter.add(1)
    await asyncio.sleep(90)
    assert await counter.read() == Count(11)
    await asyncio.sleep(90)
    assert [each.type for each in await system.store.read_stream("state.counter/a", after=0, limit=9)] == [
        "actorkit.Deleted"
    ]


async def test_a_rejected_message_changes_nothing_and_the_next_arrives(actor_system):
    system = await actor_system(Counter)
    for n in (2, -5, 3):
        await system.get(Counter, "a").tell("b", n)
    await asyncio.sleep(5)
    assert await system.get(Counter, "b").read() == Count(5)


async def test_a_view_shows_a_write_to_the_holder_of_its_token(actor_system):
    system = await actor_system(Counter)
    with writes() as written:
        await system.get(Counter, "a").add(4)
    view = system.view(Counter.total)
    await view.caught_up(written.token)
    assert view.get("a").value == 4


@workflow
async def counting(run: Run, id: str) -> int:
    await run.get(Counter, id).add(1)
    await asyncio.sleep(300)
    return await run.get(Counter, id).add(1)


async def test_a_workflow_calls_it_once_for_each_step(actor_system):
    system = await actor_system(Counter)
    await system.get(counting, "r").start("a")
    await asyncio.sleep(60)
    system = await restarted(actor_system, system, Counter)
    assert await system.get(counting, "r").result() == 2


# --------------------------------------------------------------------------------------------------------- transactions


async def test_a_transaction_commits_or_aborts_both_kinds_of_entity(actor_system):
    system = await actor_system(Counter, Ledger)
    a, b, ledger = system.get(Counter, "a"), system.get(Counter, "b"), system.get(Ledger, "l")
    assert await system.atomically(a.add(5), a.add(1), ledger.add(2), b.add(3)) == (5, 6, 2, 3)
    with pytest.raises(Rejected):
        await system.atomically(a.note("lost"), b.close(), ledger.add(-9))
    with pytest.raises(Rejected):
        await system.atomically(ledger.add(1), a.add(1), a.add(-99))
    with pytest.raises(HandlerFailed):
        await system.atomically(a.add(1), b.add(1), b.crash(deletes=True))
    assert await system.atomically(a.read(), b.read(), ledger.add(0)) == (Count(6), Count(3), 2)
    await system.atomically(a.close(), a.add(0), a.close(), a.close(), b.close(), b.add(1))
    system = await restarted(actor_system, system, Counter, Ledger)
    view = system.view(Counter.total)
    await view.caught_up()
    assert {id: entry.value for id, entry in view.items().items()} == {"b": 1}


# --------------------------------------------------------------------------------------------------------------- values


@dataclasses.dataclass
class Line:
    units: int = 0


class Things(State):
    number: Annotated[int, msgspec.Meta(le=100)] = 0
    share: float = 0.0
    text: str = ""
    price: Decimal = Decimal(0)
    at: datetime | None = None
    left: list[int] = field(default_factory=list)
    right: list[int] = field(default_factory=list)
    tags: set[str] = field(default_factory=set)
    lines: dict[str, Line] = field(default_factory=dict)
    recent: collections.deque[int] = field(default_factory=lambda: collections.deque(maxlen=2))
    seen: collections.defaultdict[str, list[int]] = field(default_factory=lambda: collections.defaultdict(list))
    anything: Any = None
    id: str = field(default_factory=lambda: uuid4().hex)


class Shelf(StateActor[Things], name="state.shelf"):
    """Runs whatever function the test has put into ``script``."""

    script = None

    @command
    def change(self) -> list[int] | None:
        return Shelf.script(self)

    @query
    def look(self) -> str:
        return repr(Shelf.script(self))

    @published
    def numbers(self) -> list[int]:
        if self.state.text == "meddle":
            self.state.left.append(0)
        return self.state.left


def changing(shelf, script):
    Shelf.script = script
    return shelf.change()


def looking(shelf, script=lambda self: self.state):
    Shelf.script = script
    return shelf.look()


def setting(**values):
    def script(self):
        for name, value in values.items():
            setattr(self.state, name, value)

    return script


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("number", "7"),
        ("number", 101),
        ("text", None),
        ("price", 0.1),
        ("at", "2030-01-01T00:00:00Z"),
        ("left", (1, 2)),
        ("lines", {"a": {"units": 1}}),
        ("anything", object()),
        ("anything", {1, 2}),
    ],
)
async def test_a_value_of_the_wrong_type_fails_its_command(actor_system, name, value):
    shelf = (await actor_system(Shelf)).get(Shelf, "a")
    await changing(shelf, setting(number=1))
    before = await looking(shelf)
    with pytest.raises(HandlerFailed, match=name):
        await changing(shelf, setting(share=0.5, **{name: value}))
    assert await looking(shelf) == before


async def test_the_live_state_is_what_a_restart_finds(actor_system):
    def fill(self):
        self.state.share = 1
        self.state.price = Decimal("1.50")
        self.state.at = datetime(2030, 3, 1, tzinfo=ZoneInfo("Europe/Berlin"))
        self.state.lines["a"] = Line(2)
        self.state.recent.extend([1, 2, 3])
        self.state.seen["a"].append(1)

    system = await actor_system(Shelf)
    await changing(system.get(Shelf, "a"), fill)
    live = await looking(system.get(Shelf, "a"))
    assert "share=1.0" in live
    assert "Europe/Berlin" in live
    assert "deque([2, 3], maxlen=2)" in live
    system = await restarted(actor_system, system, Shelf)
    assert await looking(system.get(Shelf, "a")) == live


async def test_a_set_or_a_nan_does_not_look_changed(actor_system):
    system = await actor_system(Shelf)
    await changing(system.get(Shelf, "a"), setting(tags={str(n) for n in range(200)}, share=float("nan")))
    system = await restarted(actor_system, system, Shelf)
    for _ in range(3):
        await changing(system.get(Shelf, "a"), setting())
        await looking(system.get(Shelf, "a"))
    assert await looking(system.get(Shelf, "a"), lambda self: self.version) == "1"


async def test_nothing_outside_a_call_shares_an_object_with_the_state(actor_system):
    system = await actor_system(Shelf)
    shelf = system.get(Shelf, "a")
    outside = [1]

    def share(self):
        self.state.left = outside
        return self.state.left

    reply = await changing(shelf, share)
    reply.append(2)
    outside.append(3)
    system.view(Shelf.numbers).get("a").value.append(4)
    # Both of these change no byte of the state.
    await changing(shelf, setting(right=[1]))
    await changing(shelf, lambda self: setattr(self.state, "right", self.state.left))
    await changing(shelf, lambda self: self.state.left.append(5))
    assert await looking(shelf, lambda self: (self.state.left, self.state.right)) == "([1, 5], [1])"


async def test_a_message_has_the_value_from_when_it_was_sent(actor_system):
    class Sender(StateActor[Things], name="state.sender"):
        @command
        def go(self) -> None:
            self.state.left.append(1)
            self.send(self.get(Sender, "b").take(self.state.left))
            self.state.left.append(2)

        @command
        def take(self, numbers: list[int]) -> None:
            self.state.right = numbers

        @query
        def taken(self) -> list[int]:
            return self.state.right

    system = await actor_system(Sender)
    await system.get(Sender, "a").go()
    assert await until(system.get(Sender, "b").taken) == [1]


@pytest.mark.thorough
async def test_a_pydantic_model_in_the_state_is_changed_in_place(actor_system):
    class Address(pydantic.BaseModel):
        city: str = ""
        lines: list[str] = []

    class Home(State):
        address: Address = field(default_factory=Address)

    class Resident(StateActor[Home], name="state.resident"):
        @command
        def move(self, line: str, city: Any) -> tuple[int, Address]:
            self.state.address.city = city
            self.state.address.lines = [line]
            return self.version, self.state.address

    resident = (await actor_system(Resident)).get(Resident, "a")
    await resident.move("1 High Street", "Leeds")
    with pytest.raises(HandlerFailed, match="city"):
        await resident.move("2 High Street", 5)
    for _ in range(2):
        assert await resident.move("1 High Street", "Leeds") == (1, Address(city="Leeds", lines=["1 High Street"]))


async def test_a_reply_that_cannot_be_sent_undoes_the_change(actor_system):
    shelf = (await actor_system(Shelf)).get(Shelf, "a")
    with pytest.raises(HandlerFailed, match="reply"):
        await changing(shelf, lambda self: self.state.left.append(1) or "no list")
    assert await looking(shelf, lambda self: self.state.left) == "[]"


async def test_a_query_or_a_published_method_that_changes_the_state_fails(actor_system):
    shelf = (await actor_system(Shelf)).get(Shelf, "a")
    await changing(shelf, setting(number=1))
    before = await looking(shelf)
    for _ in range(20):
        with pytest.raises(HandlerFailed, match=r"Shelf\.look changed Things"):
            await looking(shelf, lambda self: self.state.left.append(1))
    with pytest.raises(HandlerFailed, match="is not a command"):
        await looking(shelf, lambda self: setattr(self, "state", Things()))
    with pytest.raises(HandlerFailed, match=r"Shelf\.numbers changed Things"):
        await changing(shelf, setting(text="meddle"))
    assert await looking(shelf, lambda self: self.state.seen["missing"]) == "[]"
    assert await looking(shelf) == before


async def test_a_default_that_varies_does_not_undo_a_deletion(actor_system):
    system = await actor_system(Shelf)
    await changing(system.get(Shelf, "a"), setting(number=1))
    await changing(system.get(Shelf, "a"), lambda self: self.delete())
    assert (await system.state_at(Shelf, "a", version=2)).is_deleted


@pytest.mark.parametrize(
    ("script", "names"),
    [
        (setting(text="x" * 256_000), "256,000.*PersistentActor"),
        (setting(text="x" * 2_000_000), "256,000.*PersistentActor"),
        (lambda self: self.emit(Booked(1)), "Shelf is a StateActor"),
        (lambda self: setattr(self, "state", Count()), "must be a Things"),
        (lambda self: setattr(self, "state", None), "delete"),
        (lambda self: self.state.left.append(self.state.left), "contains itself"),
    ],
)
async def test_a_mistake_gets_an_error_that_names_the_remedy(actor_system, script, names):
    system = await actor_system(Shelf)
    with pytest.raises(HandlerFailed, match=names):
        await changing(system.get(Shelf, "a"), script)
    assert await versions(system.store, "a", "state.shelf") == []


async def test_the_error_for_a_direct_change_names_state_actor(actor_system):
    class Careless(PersistentActor[Sum, Booked], name="state.careless"):
        @command
        def add(self) -> None:
            self.state.total += 1

    with pytest.raises(HandlerFailed, match="StateActor"):
        await (await actor_system(Careless)).get(Careless, "a").add()


def test_wrong_declarations_are_refused():
    class Frozen(State, frozen=True):
        n: int = 0

    class Mistyped(State):
        n: int = None

    for state, options, names in [
        (int, {}, "actorkit.State"),
        (Frozen, {}, "frozen"),
        (Mistyped, {}, "defaults of .*Mistyped"),
        (Count, {"version": 0}, "version"),
        (Count, {"keep_deleted": timedelta(days=1)}, "keep_deleted"),
    ]:
        with pytest.raises(DeclarationError, match=names):

            class Wrong(StateActor[state], **options):
                pass


async def test_a_generic_base_class_shares_its_commands(actor_system):
    S = TypeVar("S", bound=State)

    class Closable(StateActor[S]):
        @command
        def delete(self) -> None:
            super().delete()

    class Tally(Closable[Count], name="state.tally"):
        @command
        def add(self) -> int:
            self.state.total += 1
            return self.state.total

    tally = (await actor_system(Tally)).get(Tally, "a")
    await tally.add()
    await tally.delete()
    assert await tally.add() == 1


# ------------------------------------------------------------------------------------------------------------- the past


async def test_the_past_is_refused_even_before_it_is_removed(actor_system):
    system = await actor_system(Counter)
    await system.get(Counter, "a").add(1)
    await asyncio.sleep(1)
    await system.get(Counter, "a").add(1)
    latest = await system.state_at(Counter, "a", version=2)
    assert latest.state == Count(2)
    assert await system.state_at(Counter, "a", time_us=latest.time_us) == latest
    with pytest.raises(VersionNotReached):
        await system.state_at(Counter, "a", version=3)
    for limit in ({"version": 1}, {"time_us": latest.time_us - 1}):
        with pytest.raises(ConfigurationError, match="only its latest state"):
            await system.state_at(Counter, "a", **limit)
    with pytest.raises(ConfigurationError, match="only its latest state"):
        await anext(system.events(Counter, "a"))
    history = read_history(system.store, "state.counter/a", Counter.entity_type, after=0)
    assert [(each.version, each.state["total"]) async for each in history] == [(2, 2)]


def test_a_view_may_get_checkpoints():
    assert Counter.total.code.uncovered == ""
