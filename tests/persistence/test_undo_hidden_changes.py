"""Code that no undo log follows may change a state in indirect ways. None of them outlives an abort."""

import heapq as heaps
import operator
from collections import Counter, defaultdict
from dataclasses import dataclass
from functools import partial
from heapq import heappush as push

import pytest

from actorkit import (
    CallError,
    Event,
    HandlerFailed,
    PersistentActor,
    Rejected,
    State,
    applies,
    command,
    field,
    published,
    query,
)
from actorkit.persistence.user_code.purity import changes_implicitly, may_change
from examples.capacity_service.domain import PoolState
from examples.capacity_service.entity import Pool

pytestmark = pytest.mark.thorough


class Noted(Event, name="tests.hidden-noted"):
    number: int


def append_to(numbers):
    numbers.append(1)


class Filler:
    def fill(self, numbers):
        numbers.append(1)


class Eager:
    def __init__(self, numbers):
        numbers.append(1)


ACTIONS = {"append": append_to}
FILLER = Filler()
BOUND = partial(append_to)


class Shelf(State):
    count: int = 0
    numbers: list[int] = field(default_factory=list)
    groups: dict[str, list[int]] = field(default_factory=lambda: {"a": []})

    @applies(Noted)
    def noted(self, event: Noted) -> None:
        self.count += event.number

    def get(self, name):
        return self.groups[name]

    def budget(self, lines):
        return self.count - len(lines)

    def fill_group(self):
        self.get("a").append(1)


class Stocker(PersistentActor[Shelf, Noted], name="tests.hidden-stocker"):
    shared = Filler()

    def __init__(self):
        self.own = Filler()

    def add_to_alias(self, more):
        numbers = self.state.numbers
        numbers += more

    def repeat_alias(self):
        numbers = self.state.numbers
        numbers *= 2

    def add_in_loop(self, more):
        for group in self.state.groups.values():
            group += more

    def add_through_shallow_copy(self, more):
        groups = dict(self.state.groups)
        groups["a"] += more

    def add_through_instance(self, more):
        self.kept = self.state.numbers
        self.kept += more

    def call_bound_method(self):
        put = self.state.numbers.append
        put(1)

    def shadow_argument(self, numbers):
        def fill(numbers):
            numbers.append(1)

        fill(self.state.numbers)

    def import_helper(self):
        from tests.persistence.tidying import tidy  # noqa: PLC0415 - the case under test

        tidy(self.state)

    def count_locally(self, lines, extra: int):
        total = len(lines)
        left = self.state.budget(lines)
        first = self.state.count
        first += lines[0].quantity
        text = ""
        cents = 0
        by_name = Counter()
        for line in lines:
            cents += line.price * line.quantity
            by_name[line.name] += line.quantity
            total += 1
            left -= extra
            text += line.name
        return total, left, first, cents, by_name, text

    def copy_and_extend(self, more):
        numbers = self.state.numbers + more
        numbers += more
        more += [1]
        return numbers


HIDDEN = [
    Stocker.add_to_alias,
    Stocker.repeat_alias,
    Stocker.add_in_loop,
    Stocker.add_through_shallow_copy,
    Stocker.add_through_instance,
    Stocker.call_bound_method,
    Stocker.shadow_argument,
    Stocker.import_helper,
    lambda self: list(map(self.state.numbers.append, [1])),
    lambda self: list.append(self.state.numbers, 1),
    lambda self: self.state.numbers.__iadd__([1]),
    lambda self: operator.iadd(self.state.numbers, [1]),
    lambda self: heaps.heappush(self.state.numbers, 1),
    lambda self: push(self.state.numbers, 1),
    lambda self, name: getattr(self.state.numbers, name)(1),
    lambda self: self.state.fill_group(),
    lambda self: ACTIONS["append"](self.state.numbers),
    lambda self: BOUND(self.state.numbers),
    lambda self: FILLER.fill(self.state.numbers),
    lambda self: self.shared.fill(self.state.numbers),
    lambda self: self.own.fill(self.state.numbers),
    lambda self: Eager(self.state.numbers),
]


@pytest.mark.parametrize("handler", HIDDEN)
def test_an_indirect_change_is_recognized(handler):
    assert may_change(handler, Stocker, Shelf)


@pytest.mark.parametrize("handler", [Stocker.count_locally, Stocker.copy_and_extend])
def test_local_arithmetic_is_no_change(handler):
    assert not may_change(handler, Stocker, Shelf)


def test_the_capacity_services_pool_changes_nothing_directly():
    assert not changes_implicitly(PoolState, PoolState)
    for name, handler in Pool.entity_type.functions.items():
        assert not may_change(handler, Pool, PoolState), name


@dataclass
class Trail:
    steps: list[int]

    def __iadd__(self, more):
        steps = self.steps
        steps += more
        return self


def test_a_special_method_that_changes_an_alias_is_recognized():
    assert changes_implicitly(Trail, Shelf)


class Ledger(State):
    rows: dict[str, dict[str, int]] = field(default_factory=dict)
    totals: dict[str, int] = field(default_factory=lambda: defaultdict(int))

    @applies(Noted)
    def noted(self, event: Noted) -> None:
        self.rows.setdefault("a", defaultdict(int))["x"] += event.number


class Clerk(PersistentActor[Ledger, Noted], name="tests.hidden-clerk"):
    @command
    def note(self, rejects: bool = False) -> None:
        self.emit(Noted(1))
        if rejects:
            raise Rejected("no")

    @command
    def read_nested(self) -> int:
        self.emit(Noted(1))
        return self.state.rows["a"]["missing"]

    @command
    def read_first(self) -> None:
        self.emit(Noted(self.state.totals["missing"]))

    @command
    def read_and_fail(self) -> float:
        return 1 / self.state.totals["missing"]

    @query
    def show(self) -> str:
        return repr(self.state)


@pytest.mark.parametrize("handler", ["read_nested", "read_first", "read_and_fail"])
async def test_a_key_that_a_read_has_added_does_not_outlive_an_abort(nodes, handler):
    system = await nodes.start()
    clerk = system.get(Clerk, "a")
    await clerk.note()
    before = await clerk.show()
    with pytest.raises(CallError):
        await system.atomically(getattr(clerk, handler)(), system.get(Clerk, "b").note(rejects=True))
    assert await clerk.show() == before


def test_reading_a_field_that_is_a_defaultdict_needs_no_recovery_in_advance():
    assert not may_change(Clerk.entity_type.functions["read_first"], Clerk, Ledger)


class Display(PersistentActor[Shelf, Noted], name="tests.hidden-display"):
    @command
    def note(self) -> None:
        self.emit(Noted(1))

    @published
    def size(self) -> int:
        self.state.numbers.append(1)
        return len(self.state.numbers)

    @query
    def numbers(self) -> list[int]:
        return self.state.numbers


async def test_a_change_by_a_published_method_does_not_outlive_an_abort(nodes):
    system = await nodes.start()
    display = system.get(Display, "a")
    # The first call is to be held, so that it publishes before the second one rejects.
    with pytest.raises(HandlerFailed, match=r"Display\.size changed numbers"):
        await system.atomically(display.note(), system.get(Refuser, "z").refuse())
    assert await display.numbers() == []


class Refuser(PersistentActor[Shelf, Noted], name="tests.hidden-refuser"):
    @command
    def refuse(self) -> None:
        raise Rejected("no")
