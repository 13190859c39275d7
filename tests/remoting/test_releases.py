"""Calls mean the same wherever the entity lives, and to the release before and after (P16).

Two nodes of one cluster, over real sockets, on one journal. Each has classes of its own, as two releases have them.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from datetime import date, datetime, timedelta
from enum import IntEnum
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

import msgspec
import pytest

from actorkit import ActorSystem, Client, Event, PersistentActor, Rejected, State, applies, command, field, query
from actorkit.errors import CallMismatch, EventMismatch, HandlerFailed, Unavailable
from actorkit.persistence.declaration import entity_type_of
from actorkit.persistence.records import decode_outcome, encode_rejection
from actorkit.testing import ActorSystems

pytestmark = pytest.mark.thorough


class Booked(Event, name="releases.booked"):
    day: date


class Book(State):
    days: list[date] = field(default_factory=list)

    @applies(Booked)
    def booked(self, event: Booked) -> None:
        self.days.append(event.day)


class Guest(msgspec.Struct, frozen=True):
    name: str


class Vip(Guest, frozen=True):
    card: str


class SoldOut(Rejected, code="releases.sold-out"):
    def __init__(self, left: int, until: datetime) -> None:
        self.left = left
        self.until = until


class Hotel(PersistentActor[Book, Booked], name="hotel"):
    @command
    def book(self, arrival: datetime) -> date:
        self.emit(Booked(arrival.date()))
        return arrival.date()

    @command
    def welcome(self, guest: Guest) -> str:
        return type(guest).__name__

    @command
    def refuse(self, until: datetime) -> None:
        raise SoldOut(2, until)

    @query
    def lies(self) -> list[int]:
        return (1, 2)  # type: ignore[return-value] # as programs do that nobody checks


class LaterGuest(msgspec.Struct, frozen=True):
    name: str
    email: str = ""


class LaterHotel(PersistentActor[Book, Booked], name="hotel"):
    """The next release."""

    @command
    def book(self, note: str = "", *, arrival: datetime) -> date:
        self.emit(Booked(arrival.date()))
        return arrival.date()

    @command
    def welcome(self, guest: LaterGuest) -> str:
        return f"{guest.name} {guest.email}".strip()


@asynccontextmanager
async def nodes(tmp_path: Path, *releases: type[PersistentActor[Any, Any]]) -> AsyncIterator[list[ActorSystem]]:
    async with AsyncExitStack() as stack, asyncio.timeout(60):
        systems = [
            ActorSystem(
                f"sqlite:///{tmp_path}/a.db",
                name=f"n{number}",
                shards=8,
                entities=(release,),
            )
            for number, release in enumerate(releases)
        ]
        for system in systems:
            await stack.enter_async_context(system)
        await asyncio.gather(*(system.served() for system in systems))
        yield systems


HOTELS = [f"h{number}" for number in range(16)]
"""Some live on either node."""
MIDNIGHT = datetime(2026, 6, 18, 0, 30, tzinfo=ZoneInfo("Europe/Berlin"))


@pytest.mark.verifies("P16")
async def test_a_call_means_the_same_wherever_its_entity_lives(tmp_path: Path) -> None:
    async with nodes(tmp_path, Hotel, Hotel) as systems:
        for system in systems:
            for id in HOTELS:
                hotel = system.get(Hotel, id)
                assert await hotel.book(MIDNIGHT) == date(2026, 6, 18)
                with pytest.raises(TypeError, match="Vip"):
                    await hotel.welcome(Vip("Ann", "gold"))
                for _ in range(2):
                    with pytest.raises(SoldOut) as raised:
                        await hotel.refuse.options(idempotency_key=f"{system.node}")(MIDNIGHT)
                    assert (raised.value.left, raised.value.until.date()) == (2, MIDNIGHT.date())
                    assert raised.value.args == (2, MIDNIGHT)
                with pytest.raises(HandlerFailed, match=r"reply is \(1, 2\).* \[1, 2\]"):
                    await hotel.lies()


@pytest.mark.verifies("P16")
async def test_two_releases_know_each_others_calls(tmp_path: Path) -> None:
    async with nodes(tmp_path, Hotel, LaterHotel) as (now, later):
        for id in HOTELS:
            assert await now.get(Hotel, id).book(MIDNIGHT) == date(2026, 6, 18)
            assert await later.get(LaterHotel, id).book(arrival=MIDNIGHT) == date(2026, 6, 18)
            assert await later.get(LaterHotel, id).welcome(LaterGuest("Ann")) in {"Guest", "Ann"}


@pytest.mark.verifies("P16")
async def test_a_release_that_does_not_know_all_of_a_call_does_nothing(tmp_path: Path) -> None:
    async with nodes(tmp_path, Hotel, LaterHotel) as (_, later):
        outcomes: set[str] = set()
        for id in HOTELS:
            hotel = later.get(LaterHotel, id)
            for call in (hotel.welcome(LaterGuest("Ann", "a@b")), hotel.book("late", arrival=MIDNIGHT)):
                [outcome] = await asyncio.gather(call, return_exceptions=True)
                refused = type(outcome) is Unavailable
                outcomes.add(outcome.why.rpartition("cannot accept the call: ")[2] if refused else str(outcome))
        assert outcomes == {
            "Ann a@b",
            "2026-06-18",
            "the node runs another release, which does not know all the fields that were sent",
            "Hotel.book: Object contains unknown field `note`",
        }


class RenamedHotel(PersistentActor[Book, Booked], name="hotel"):
    @command
    def welcome(self, visitor: Guest) -> str:
        return visitor.name


async def test_a_client_with_incompatible_calls_does_not_connect(tmp_path: Path) -> None:
    def connect() -> ActorSystem:
        return ActorSystem(f"sqlite:///{tmp_path}/a.db", entities=(RenamedHotel,), owns=False, client=True)

    def call() -> None:
        with Client(connect) as client:
            client(client.get(RenamedHotel, "h").welcome(Guest("Ann")))

    async with nodes(tmp_path, Hotel):
        with pytest.raises(CallMismatch, match=r"hotel.welcome.*visitor"):
            await asyncio.to_thread(call)


class Till(PersistentActor[Book, Booked], name="till"):
    @command
    def pay(self, cents: int, currency: str = "EUR") -> str:
        return f"{cents} {currency}"


class LaterTill(PersistentActor[Book, Booked], name="till"):
    @command
    def pay(self, cents: int, currency: str = "USD") -> str:
        return f"{cents} {currency}"


@pytest.mark.verifies("P16")
async def test_what_is_said_is_not_taken_for_the_default_of_another_release(tmp_path: Path) -> None:
    async with nodes(tmp_path, Till, LaterTill) as (now, later):
        for id in HOTELS:
            for currency in ("EUR", "USD"):
                assert await now.get(Till, id).pay(5, currency) == f"5 {currency}"
                assert await later.get(LaterTill, id).pay(5, currency) == f"5 {currency}"


@pytest.mark.verifies("P16")
async def test_a_key_stands_for_the_same_call_in_the_next_release(tmp_path: Path) -> None:
    journal = f"sqlite:///{tmp_path}/a.db"
    async with ActorSystem(journal, entities=(Hotel,)) as system:
        assert await system.get(Hotel, "h").book.options(idempotency_key="k")(MIDNIGHT) == date(2026, 6, 18)
        assert await system.get(Hotel, "h").welcome.options(idempotency_key="w")(Guest("Ann")) == "Guest"
    async with ActorSystem(journal, entities=(LaterHotel,)) as system:
        hotel = system.get(LaterHotel, "h")
        assert await hotel.book.options(idempotency_key="k")(arrival=MIDNIGHT) == date(2026, 6, 18)
        assert await hotel.welcome.options(idempotency_key="w")(LaterGuest("Ann")) == "Guest"


class Greeted(Event, name="releases.greeted"):
    how: str


class Greetings(State):
    all: list[str] = field(default_factory=list[str])

    @applies(Greeted)
    def greeted(self, event: Greeted) -> None:
        self.all.append(event.how)


class Desk(PersistentActor[Greetings, Greeted], name="desk"):
    @command
    def greet(self, guest: Guest) -> None:
        self.emit(Greeted(guest.name))

    @query
    def greetings(self) -> list[str]:
        return self.state.all


class LaterDesk(PersistentActor[Greetings, Greeted], name="desk"):
    """The next release."""

    @command
    def greet(self, aloud: bool = False, *, guest: LaterGuest) -> None:
        self.emit(Greeted(f"{guest.name} {guest.email} {aloud}"))

    @command
    def expect_guests(self) -> None:
        self.remind("a", self.greet(guest=LaterGuest("Ann")), after=timedelta(minutes=1))
        self.remind("b", self.greet(True, guest=LaterGuest("Bob")), after=timedelta(minutes=1))
        self.remind("e", self.greet(guest=LaterGuest("Eve", "e@x")), after=timedelta(minutes=1))

    @query
    def greetings(self) -> list[str]:
        return self.state.all


@pytest.mark.verifies("P16")
async def test_a_message_that_means_more_than_a_release_knows_waits_for_the_next_one(
    actor_system: ActorSystems,
) -> None:
    # The release to roll back to has run before. At its first start it would be refused with PendingCallMismatch.
    first = await actor_system(Desk)
    await first.stop()
    later = await actor_system(LaterDesk, journal=first.store)
    await later.get(LaterDesk, "d").expect_guests()
    await later.stop()
    before = await actor_system(Desk, journal=later.store)
    await asyncio.sleep(2 * 3600)
    assert await before.get(Desk, "d").greetings() == ["Ann"]
    await before.stop()
    again = await actor_system(LaterDesk, journal=later.store)
    # It is tried again soon, however long it has waited.
    await asyncio.sleep(15)
    assert sorted(await again.get(LaterDesk, "d").greetings()) == ["Ann", "Bob  True", "Eve e@x False"]


def test_a_stored_call_keeps_its_values_where_a_default_has_changed_since() -> None:
    class LastDesk(PersistentActor[Greetings, Greeted], name="desk"):
        @command
        def greet(self, guest: LaterGuest, aloud: bool = True) -> None:
            self.emit(Greeted(guest.name))

    stored, read = (entity_type_of(each).handlers["greet"].signature for each in (LaterDesk, LastDesk))
    args = stored.bind((), {"guest": LaterGuest("Ann")})
    assert read.decode_sent(stored.encode(args), stored.digest(args)) == (LaterGuest("Ann"), False)


class Size(IntEnum):
    SMALL = 1
    LARGE = 2


class TurnedSize(IntEnum):
    SMALL = 2
    LARGE = 1


class MoreSizes(IntEnum):
    SMALL = 1
    LARGE = 2
    HUGE = 3


def shop_of(size: Any) -> Any:
    """A release in which the sizes of parcels are members of this enum."""

    class Shop(PersistentActor[Greetings, Greeted], name="shop"):
        @command
        def pack(self, size: size) -> None:
            self.emit(Greeted(size.name))

        @query
        def packed(self) -> list[str]:
            return self.state.all

    return Shop


@pytest.mark.verifies("P16")
async def test_a_release_that_would_take_a_member_of_an_enum_for_another_does_not_start(tmp_path: Path) -> None:
    shop, turned = shop_of(Size), shop_of(TurnedSize)
    async with ActorSystem(f"sqlite:///{tmp_path}/a.db", shards=8, entities=(shop,)) as system:
        await system.get(shop, "s").pack(Size.SMALL)
    with pytest.raises(EventMismatch, match=r"\b1\b.*SMALL.*LARGE"):
        async with nodes(tmp_path, shop, turned):
            pass


@pytest.mark.verifies("P16")
async def test_a_member_that_is_new_is_taken_by_those_who_know_it_and_nothing_is_done_elsewhere(tmp_path: Path) -> None:
    shop, later = shop_of(Size), shop_of(MoreSizes)
    outcomes: set[Any] = set()
    async with nodes(tmp_path, shop, later) as systems:
        for id in HOTELS:
            shops = [system.get(release, id) for system, release in zip(systems, (shop, later), strict=True)]
            await shops[0].pack(Size.LARGE)
            await shops[1].pack(MoreSizes.LARGE)
            [outcome] = await asyncio.gather(shops[1].pack(MoreSizes.HUGE), return_exceptions=True)
            if outcome is not None:
                assert type(outcome) is Unavailable
                assert "Invalid enum value 3" in outcome.why
            outcomes.add(type(outcome))
            assert await shops[0].packed() == ["LARGE", "LARGE", *(["HUGE"] if outcome is None else [])]
    assert outcomes == {Unavailable, type(None)}


async def test_a_key_stands_for_the_same_member_of_an_enum_in_the_next_release(tmp_path: Path) -> None:
    shop, later = shop_of(Size), shop_of(MoreSizes)
    for release, size in ((shop, Size.LARGE), (later, MoreSizes.LARGE), (shop, Size.LARGE)):
        async with ActorSystem(f"sqlite:///{tmp_path}/a.db", entities=(release,)) as system:
            await system.get(release, "s").pack.options(idempotency_key="k")(size)
            assert await system.get(release, "s").packed() == ["LARGE"]


class Expired(Rejected, code="releases.expired"):
    """A refusal that has another fact since this release: it had none when it was remembered."""

    since: str | None = None


def test_a_refusal_that_was_remembered_has_the_defaults_of_its_class_for_what_is_new() -> None:
    remembered = Rejected.rebuild("releases.expired", {"reason": "too late", "details": {}})
    assert isinstance(remembered, Expired)
    assert (str(remembered), remembered.since) == ("too late", None)


def test_a_refusal_has_no_number_that_may_stand_for_another_member_elsewhere() -> None:
    with pytest.raises(TypeError, match="enum member"):
        encode_rejection(b"", Rejected("no room", size=Size.LARGE))
    remembered = decode_outcome(encode_rejection(b"", Rejected("no room", size=Size.LARGE.name))).rejection()
    assert remembered is not None
    assert remembered.details == {"size": "LARGE"}
