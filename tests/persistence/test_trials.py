"""An event that could give another state in a replay fails its command. Stored events stay readable."""

import logging
import random
import time
from contextlib import suppress
from dataclasses import dataclass
from dataclasses import field as data_field
from datetime import UTC, date, datetime, timedelta
from typing import Any
from unittest.mock import Mock
from uuid import UUID, uuid4

import pytest

from actorkit import Event, HandlerFailed, PersistentActor, State, applies, command, field, query
from actorkit.persistence.checks import trials
from actorkit.testing import given
from examples.capacity_service.entity import Pool
from tests.persistence.kit import ScriptedJournal
from tests.support.watching import no_time_to_watch

TIMES = []
DEADLINE = datetime.now(UTC) + timedelta(days=30)


class Sold(Event, name="tests.trial-sold"):
    names: list[str] = field(default_factory=lambda: ["ann", "bob", "cy"])
    tags: frozenset[str] = frozenset({"x", "y"})


@dataclass
class Line:
    id: UUID = data_field(default_factory=uuid4)


@dataclass
class Note:
    day: date = data_field(default_factory=date.today)


class Seats(State):
    free: set[str] = field(default_factory=lambda: {f"A{number}" for number in range(12)})
    numbers: set[int] = field(default_factory=lambda: set(range(12)))
    lines: list[Line] = field(default_factory=list)
    last: Any = None
    _touched: float = 0.0


def new_code():
    return uuid4().hex


def makes_an_id(self, event):
    self.last = new_code()


def imports_first(self, event):
    import uuid  # noqa: PLC0415 - the case under test

    self.last = uuid.uuid4().hex


def leaves_a_default(self, event):
    self.lines.append(Line())


def notes_the_day(self, event):
    self.last = date.today().isoformat()  # noqa: DTZ011 - the mistake


def leaves_the_day_to_a_default(self, event):
    self.last = Note().day.isoformat()


def notes_the_second(self, event):
    self.last = int(time.time())


def compares_with_now(self, event):
    self.last = datetime.now(UTC) > DEADLINE


def rarely_wins(self, event):
    self.last = random.random() < 1e-9


def pops(self, event):
    self.last = self.free.pop()


def pops_a_difference(self, event):
    self.last = (self.free - {"A1"}).pop()


def takes_the_first(self, event):
    self.last = next(iter(self.free))


def breaks_a_loop(self, event):
    for seat in self.free:
        self.last = seat
        break


def unpacks(self, event):
    self.last, *_ = self.free


def breaks_a_tie(self, event):
    self.last = min(self.free, key=len)


def removes_duplicates(self, event):
    self.last = list(set(event.names))


def joins_the_events_set(self, event):
    self.last = ",".join(event.tags)


def numbers_the_seats(self, event):
    self.last = {}
    for seat in self.free:
        self.last[seat] = len(self.last)


def serves_the_first_two(self, event):
    self.last = {}
    for seat in self.free:
        if len(self.last) < 2:
            self.last[seat] = True


def concatenates(self, event):
    self.last = ""
    for seat in self.free:
        self.last += seat


def takes_from_a_dict_of_the_set(self, event):
    self.last = next(iter({seat: len(seat) for seat in self.free}))


def sums_floats(self, event):
    prices = {"x": 0.1, "y": 0.2}
    self.last = 0.4
    for tag in event.tags:
        self.last += prices[tag]


def restores_the_generator(self, event):
    saved = random.getstate()
    random.seed(len(event.names))
    self.last = random.random()
    random.setstate(saved)


def passes_the_day(self, event):
    self.last = [Note(date.min).day.year, Note(day=date.max).day.year]


def reports_the_time(self, event):
    logging.getLogger("seats").warning("%s", time.time())


def drains(self, event):
    while self.free:
        self.last = max(self.last or "", self.free.pop())


def finds_one(self, event):
    for seat in self.free:
        if seat.endswith("7"):
            self.last = seat
            break


def pops_a_number(self, event):
    self.last = self.numbers.pop()


def logs_the_time(self, event):
    TIMES.append(time.time())
    self._touched = time.monotonic()


def seeds_its_draw(self, event):
    self.last = random.Random(len(event.names)).random()


def passes_the_id(self, event):
    self.lines.append(Line(UUID(int=len(self.lines))))


def show_with(method):
    state = type(Seats)("Applying", (Seats,), {"sold": applies(Sold)(method), "__module__": __name__})

    class Show(PersistentActor[state, Sold], name="tests.trial-show"):
        @command
        def buy(self) -> None:
            with suppress(Exception):
                self.emit(Sold())

        @query
        def sales(self) -> int:
            return self.version

    del method.applies_event
    return Show


IMPURE = [
    *(makes_an_id, imports_first, leaves_a_default, notes_the_day, leaves_the_day_to_a_default, notes_the_second),
    *(compares_with_now, rarely_wins),
]
HARMLESS = [
    *(drains, finds_one, pops_a_number, logs_the_time, seeds_its_draw, passes_the_id, passes_the_day),
    *(sums_floats, restores_the_generator),
]
BY_ORDER = [
    *(pops, pops_a_difference, takes_the_first, breaks_a_loop, unpacks, breaks_a_tie),
    *(removes_duplicates, joins_the_events_set, numbers_the_seats, serves_the_first_two, concatenates),
    takes_from_a_dict_of_the_set,
]


@pytest.mark.verifies("P7")
@pytest.mark.parametrize("method", IMPURE + BY_ORDER)
async def test_an_event_with_two_results_is_not_stored(nodes, method):
    cls = show_with(method)
    show = (await nodes.start()).get(cls, "a")
    remedy = "sorted" if method in BY_ORDER else "in the event"
    for _ in range(2):
        with pytest.raises(HandlerFailed, match=f"{method.__name__} .*{remedy}"):
            await show.buy()
    assert await show.sales() == 0
    with pytest.raises(AssertionError, match=remedy):
        given(cls).when(lambda show: show.buy())


@pytest.mark.parametrize("method", HARMLESS)
async def test_a_method_that_only_looks_doubtful_works(nodes, method):
    cls = show_with(method)
    show = (await nodes.start()).get(cls, "a")
    for _ in range(3):
        await show.buy()
    assert await show.sales() == 3
    if method is not logs_the_time:
        given(cls).when(lambda show: show.buy()).emits(Sold())


async def test_stored_events_still_replay(nodes):
    journal = nodes.journal()
    async with nodes.running(journal) as system:
        await system.get(show_with(finds_one), "a").buy()
    system = await nodes.start(ScriptedJournal(journal.inner))
    assert await system.get(show_with(pops), "a").sales() == 1


class Stamped(Event, name="tests.trial-stamped"):
    id: UUID


class Ticket(State):
    id: UUID = field(default_factory=uuid4)

    @applies(Sold)
    def sold(self, event: Sold) -> None: ...

    @applies(Stamped)
    def stamped(self, event: Stamped) -> None:
        self.id = event.id


class Booth(PersistentActor[Ticket, Sold | Stamped], name="tests.trial-booth"):
    @command
    def buy(self, stamps: bool) -> None:
        self.emit(Sold())
        if stamps:
            self.emit(Stamped(UUID(int=1)))


@pytest.mark.verifies("P7")
async def test_the_first_command_must_replace_a_default_that_differs_each_time(nodes):
    booth = (await nodes.start()).get(Booth, "a")
    with pytest.raises(HandlerFailed, match="default of id"):
        await booth.buy(False)
    await booth.buy(True)
    await booth.buy(False)


async def test_the_first_command_must_replace_a_default_that_is_the_present_day(nodes):
    class Diary(State):
        opened: date = field(default_factory=date.today)

        @applies(Sold)
        def sold(self, event: Sold) -> None: ...

    class Writer(PersistentActor[Diary, Sold], name="tests.trial-writer"):
        @command
        def write(self) -> None:
            self.emit(Sold())

    with pytest.raises(HandlerFailed, match="default of opened"):
        await (await nodes.start()).get(Writer, "a").write()


async def test_a_trial_and_its_clock_reach_no_log(nodes, caplog):
    await (await nodes.start()).get(show_with(reports_the_time), "a").buy()
    [line] = [each.getMessage() for each in caplog.records if each.name == "seats"]
    assert float(line) <= time.time()


async def test_trials_that_pass_stop_when_their_time_is_used_up(nodes, monkeypatch):
    try_out = Mock(wraps=trials.try_out)
    monkeypatch.setattr(trials, "try_out", try_out)
    show = (await nodes.start()).get(show_with(finds_one), "a")
    with no_time_to_watch():
        for _ in range(30):
            await show.buy()
    assert try_out.call_count == 1


async def test_an_event_that_has_failed_is_tried_every_time(nodes):
    show = (await nodes.start()).get(show_with(pops), "a")
    with no_time_to_watch():
        for _ in range(3):
            with pytest.raises(HandlerFailed, match="sorted"):
                await show.buy()


async def test_a_state_that_would_stall_the_node_gets_no_trial(nodes, monkeypatch):
    monkeypatch.setattr(trials, "_STATE_MAX_BYTES", 10)
    show = (await nodes.start()).get(show_with(logs_the_time), "a")
    TIMES.clear()
    await show.buy()
    assert len(TIMES) == 1


def test_the_capacity_service_needs_no_trials():
    assert Pool.entity_type.doubtful_events == frozenset()
