"""A call that fails or is aborted leaves exactly the state that the committed events give."""

# ruff: noqa: E701 - the changes are easier to read as a table

import bisect
import heapq
import importlib.util
import pickle
from collections import Counter, OrderedDict, defaultdict, deque
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic import BaseModel, ConfigDict
from structlog.testing import capture_logs

from actorkit import Event, HandlerFailed, PersistentActor, Rejected, State, applies, command, field, query
from actorkit.persistence.recovering.undo_log import UndoLog
from actorkit.persistence.user_code.purity import may_change
from actorkit.testing import ActorSystems
from tests.persistence.kit import outcome
from tests.persistence.tidying import tidy

pytestmark = pytest.mark.thorough


class Changed(Event, name="tests.undo-changed"):
    how: int
    key: int
    value: int


class Seat(msgspec.Struct):
    price: int = 0
    tags: list[int] = field(default_factory=list)


@dataclass
class Row:
    seats: list[Seat]
    sold: int = 0

    def __post_init__(self):
        self.sold = len(self.seats)

    def sell(self, seat):
        self.seats.append(seat)
        self.sold += 1


class Guest(BaseModel):
    model_config = ConfigDict(extra="allow")
    visits: int = 0
    notes: list[int] = []


def remove_from(mapping, key):
    del mapping[key]


class Hall(State):
    total: int = 0
    seats: dict[int, Seat] = field(default_factory=lambda: {key: Seat() for key in (3, 1, 2)})
    numbers: list[int] = field(default_factory=lambda: [1, 2, 3])
    members: set[int] = field(default_factory=lambda: {1, 2})
    row: Row = field(default_factory=lambda: Row([]))
    guest: Guest = field(default_factory=Guest)
    newest: Seat | None = None
    queue: Any = field(default_factory=deque)
    recent: Any = field(default_factory=lambda: deque(maxlen=2))
    lists: Any = field(default_factory=lambda: defaultdict(list))
    counts: Any = field(default_factory=Counter)
    ordered: Any = field(default_factory=lambda: OrderedDict.fromkeys((1, 2, 3)))

    @property
    def doubled(self):
        return 2 * self.total

    def rank(self, number):
        return -number

    @applies(Changed)
    def changed(self, event: Changed) -> None:
        with suppress(LookupError, ValueError, AttributeError):
            self.change(event.how, event.key, event.value)

    def change(self, how, key, value):
        seats, numbers = self.seats, self.numbers
        # fmt: off
        match how:
            case 0: self.total += value + self.doubled % 3
            case 1: self.newest = seats[key] = Seat(value)
            case 2: del seats[key]
            case 3: seats.pop(key, None)
            case 4: seats.popitem()
            case 5: seats.setdefault(key, Seat()).tags.append(value)
            case 6: seats.update({key: Seat(value), value: Seat(key)})
            case 7: seats.update((each, Seat(value)) for each in range(key))
            case 8: self.seats |= {key: Seat(value)}
            case 9: seats[key].price -= value
            case 10: self.newest.tags += [value]
            case 11: self.seats = {each: seat for each, seat in seats.items() if each != key}
            case 12: seats.clear()
            case 13: remove_from(seats, key)
            case 14: numbers.append(value)
            case 15: numbers.insert(key, value)
            case 16: numbers.pop(key)
            case 17: numbers.remove(value)
            case 18: numbers[key] *= value
            case 19: numbers[key:value] = [7, 8]
            case 20: del numbers[:key]
            case 21: del numbers[::2]
            case 22: numbers.sort(key=self.rank)
            case 23: numbers.sort(key=lambda each: each % 3)
            case 24: numbers.extend(each for each in (key, value, key) if each not in numbers)
            case 25: numbers += [key, value]
            case 26: heapq.heappush(numbers, value)
            case 27: bisect.insort(numbers, value)
            case 28: numbers[key], numbers[value] = numbers[value], numbers[key]
            case 29: numbers[key:] += [numbers.pop()]
            case 30: self.members.add(value)
            case 31: self.members.remove(value)
            case 32: self.members |= {key, value}
            case 33: self.members -= {key, value}
            case 34: self.members &= {key, value}
            case 35: self.members.update(each + 1 for each in (key, value))
            case 36: self.row.sell(seats[key])
            case 37: self.row = Row([*self.row.seats, Seat(value)])
            case 38: setattr(self.row, "sold", value)  # noqa: B010
            case 39: self.guest.visits += 1
            case 40: self.guest.notes.append(value)
            case 41: self.guest.nickname = value
            case 42: self.guest.model_extra["table"] = value
            case 43: self.guest = self.guest.model_copy(update={"visits": value})
            case 44: self.queue.append(value)
            case 45: self.queue.popleft()
            case 46: self.recent.append(value)
            case 47: self.lists[key].append(value)
            case 48: self.total = len(self.lists[key])
            case 49: self.counts[key] += value
            case 50: self.counts.update([key, value])
            case 51: self.counts |= {key: value}
            case 52: self.ordered.move_to_end(key)
            case 53: self.total = max(seats, key=lambda each: seats[each].price, default=0)
            case 54: [numbers.pop() for _ in range(key)]
        # fmt: on


HOWS = 55


def shown(state: Hall) -> str:
    """All that a program can observe: values, the order of dicts, and which objects are the same."""
    seats = [*state.seats.values(), *state.row.seats, state.newest]
    places = {id(seat): place for place, seat in enumerate(seats)}
    aliases = [places[id(seat)] for seat in seats]
    values = [sorted(each) if isinstance(each, set) else each for each in msgspec.structs.astuple(state)]
    return repr((values, aliases, [*state.counts.items()], sorted(state.guest.model_fields_set)))


def replayed(changes) -> Hall:
    state = Hall()
    for each in changes:
        state.changed(Changed(*each))
    return state


CHANGES = st.lists(st.tuples(st.integers(0, HOWS - 1), st.integers(-4, 4), st.integers(-4, 4)), max_size=8)


def check_undoing(before, undone):
    state = replayed(before)
    log = UndoLog(state, copies_large=False)
    for each in undone:
        log.apply(Hall.changed, state, Changed(*each))
    assert shown(state) == shown(replayed([*before, *undone]))
    assert log.undo(), log.why_incomplete
    assert shown(state) == shown(replayed(before))


def test_each_kind_of_change_is_made_as_written_and_undone():
    for how in range(HOWS):
        for key in range(-4, 5):
            check_undoing([(1, 0, 0), (44, 0, 0), (49, 1, -1)], [(how, key, 2)])
    check_undoing([], [(42, 0, 1), (41, 0, 1)])


@settings(max_examples=200)
@given(CHANGES, CHANGES)
def test_any_changes_are_undone(before, undone):
    check_undoing(before, undone)


class Venue(PersistentActor[Hall, Changed], name="tests.undo-venue"):
    @command
    def change(self, changes: list[tuple[int, int, int]], ending: str = "") -> str:
        events = []
        for each in changes:
            events.append(Changed(*each))  # noqa: PERF401 - a local list is no part of the state
        if ending == "delete and reject":
            self.delete()
        self.emit(*events)
        if ending == "fail":
            raise ValueError("a bug")
        if ending:
            raise Rejected("no")
        return shown(self.state)

    @command
    def meddle(self, rejects: bool) -> None:
        numbers = self.state.numbers
        self.emit(Changed(0, 0, 1))
        numbers.append(99)
        raise Rejected("no") if rejects else ValueError("a bug")

    @query
    def show(self) -> str:
        return shown(self.state)


ENDINGS = ["commit", "commit together", "abort", "fail together", "reject", "fail", "delete and reject"]


@settings(max_examples=25)
@given(st.lists(st.tuples(CHANGES, st.sampled_from(ENDINGS)), max_size=12))
def test_an_entity_has_the_state_of_its_committed_events(calls):
    systems = ActorSystems()

    async def compare():
        system = await systems(Venue)
        venue, other, committed = system.get(Venue, "a"), system.get(Venue, "b"), []
        for changes, ending in calls:
            if ending == "commit together":
                result = await system.atomically(venue.change(changes), other.change([]))
                assert result[0] == shown(replayed(committed + changes))
            elif ending == "abort":
                with pytest.raises(Rejected):
                    await system.atomically(venue.change(changes), other.change([], "reject"))
            elif ending == "fail together":
                with pytest.raises(HandlerFailed):
                    await system.atomically(venue.change(changes, "fail"), other.change([]))
            elif ending == "commit":
                await venue.change(changes)
            else:
                with pytest.raises(HandlerFailed if ending == "fail" else Rejected):
                    await venue.change(changes, ending)
            if ending.startswith("commit"):
                committed += changes
            assert await venue.show() == shown(replayed(committed))

    systems.run(compare())


@pytest.mark.parametrize("ending", ["reject", "fail", "delete and reject"])
async def test_only_the_first_failure_of_a_command_costs_a_recovery(nodes, ending):
    system = await nodes.start()
    venue = system.get(Venue, "a")
    before = await venue.change([(1, 7, 7)])
    for _ in range(5):
        await outcome(venue.change([(2, 1, 0), (14, 0, 5)], ending))
    assert await venue.show() == before
    assert system.counters.settlements == 1


async def test_a_rejection_after_emitting_is_remembered_under_its_key(nodes):
    system = await nodes.start()
    venue = system.get(Venue, "a")
    for key in ("first", "second", "second"):
        with pytest.raises(Rejected):
            await venue.change.options(idempotency_key=key)([(0, 0, 1)], "reject")
    assert system.counters.rejected == 2
    assert await venue.change([(14, 0, 1)]) == shown(replayed([(14, 0, 1)]))


@pytest.mark.parametrize("rejects", [True, False])
async def test_a_handler_that_changes_the_state_directly_leaves_no_trace(nodes, rejects):
    system = await nodes.start()
    venue = system.get(Venue, "a")
    with capture_logs() as lines:
        for _ in range(3):
            await outcome(venue.meddle(rejects))
            await outcome(system.atomically(venue.meddle(rejects), system.get(Venue, "b").change([])))
    assert await venue.show() == shown(Hall())
    [why] = [line["why"] for line in lines if line["event"] == "entity.not_undone"]
    assert "Venue.meddle" in why


@dataclass
class Bill:
    items: list[int]

    @cached_property
    def total(self):
        return sum(self.items)


class Tab(State):
    bill: Bill = field(default_factory=lambda: Bill([]))

    @applies(Changed)
    def changed(self, event: Changed) -> None:
        self.bill.items.append(event.value)


class Bar(PersistentActor[Tab, Changed], name="tests.undo-bar"):
    @command
    def order(self, price: int) -> int:
        self.emit(Changed(0, 0, price))
        return self.state.bill.total


async def test_a_value_that_was_cached_in_an_aborted_transaction_is_forgotten(nodes):
    system = await nodes.start()
    with pytest.raises(Rejected):
        await system.atomically(system.get(Bar, "a").order(5), system.get(Venue, "b").change([], "reject"))
    assert await system.get(Bar, "a").order(2) == 2


@pytest.mark.parametrize(
    "change",
    [
        lambda state, _: list(map(state.numbers.append, [1])),
        lambda state, _: list.append(state.numbers, 1),
        lambda state, _: state.row.__dict__.update(sold=1),
        lambda state, _: vars(state.row).update(sold=1),
        lambda state, _: object.__setattr__(state.row, "sold", 1),
        lambda state, _: msgspec.structs.force_setattr(state, "total", 1),
        lambda state, _: pickle.dumps(state.numbers),
    ],
)
def test_a_call_whose_effect_is_unknown_makes_the_log_incomplete(change):
    state = Hall()
    log = UndoLog(state, copies_large=True)
    log.apply(change, state, None)
    assert not log.undo()
    assert "source" not in log.why_incomplete


class Plaque:
    pass


def engrave(_, plaque):
    plaque.text = "new"


def test_a_setter_that_a_class_gains_later_makes_the_log_incomplete(monkeypatch):
    state = Hall()
    log = UndoLog(state, copies_large=True)
    log.apply(engrave, state, Plaque())
    assert log.undo(), log.why_incomplete
    monkeypatch.setattr(Plaque, "text", property(lambda _: "old", lambda *_: None), raising=False)
    log = UndoLog(state, copies_large=True)
    log.apply(engrave, state, Plaque())
    assert not log.undo()


def test_source_that_has_changed_since_its_import_is_never_run(tmp_path):
    path = tmp_path / "deployed.py"
    path.write_text("def apply(state, event):\n    state.total += 1\n")
    spec = importlib.util.spec_from_file_location("tests.deployed", path)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    path.write_text("def apply(state, event):\n    state.total += 2\n")
    state = Hall()
    log = UndoLog(state, copies_large=False)
    log.apply(module.apply, state, None)
    assert state.total == 1
    assert not log.undo()


async def test_a_large_dict_keeps_its_order_when_deletions_are_aborted(nodes):
    system = await nodes.start()
    venue = system.get(Venue, "a")
    before = await venue.change([(7, 600, 1)])
    for key in range(100, 110):
        with pytest.raises(Rejected):
            await system.atomically(venue.change([(2, key, 0)]), system.get(Venue, "b").change([], "reject"))
    assert await venue.show() == before
    assert system.counters.settlements == 1


def arithmetic(state, _):
    number = state.total
    number += 9; number -= 1; number *= 7; number //= 2; number %= 100; number **= 2  # noqa: E702  # fmt: skip
    number <<= 3; number >>= 1; number |= 5; number ^= 6; number &= 4091; number /= 2  # noqa: E702  # fmt: skip
    state.total = number


def test_every_augmented_assignment_computes_the_same():
    plain = Hall()
    logged = Hall()
    log = UndoLog(logged, copies_large=False)
    arithmetic(plain, None)
    log.apply(arithmetic, logged, None)
    assert logged.total == plain.total != 0
    assert log.undo()


@pytest.mark.parametrize(
    ("handler", "changes"),
    [
        (lambda self: sorted(self.state.numbers), False),
        (lambda self: self.state.doubled, False),
        (lambda self: self.state.newest.changed, False),
        (lambda self: self.send(self.get(Venue, "b").add(1)), False),
        (lambda self: self.state.seats.pop(1), True),
        (lambda self: heapq.heappop(self.state.numbers), True),
        (lambda self: self.state.row.sell(Seat()), True),
        (lambda self: tidy(self.state), True),
        (lambda self: [seat.tags.clear() for seat in self.state.seats.values()], True),
    ],
)
def test_handlers_that_change_the_state_are_recognized(handler, changes):
    assert may_change(handler, Venue, Hall) is changes
