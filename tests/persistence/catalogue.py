"""Ordinary Python that people keep in a state, and entity types that are drawn from it."""

import importlib.util
import sys
from collections import Counter, OrderedDict, defaultdict, deque  # noqa: F401 - the drawn modules use them
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime, timedelta  # noqa: F401
from decimal import Decimal
from functools import cached_property
from itertools import count
from typing import Annotated, Any, NamedTuple  # noqa: F401
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pydantic

from tests.support.entity_classes import GENERATED

WINTER = datetime(2027, 3, 1, 9, tzinfo=ZoneInfo("Europe/London"))


@dataclass
class Line:
    units: int = 0
    note: int = field(default=0, compare=False)
    currency: str = field(default="EUR", init=False)


@dataclass(slots=True, kw_only=True)
class Slim:
    numbers: list[int] = field(default_factory=list)


@dataclass(frozen=True)
class Price:
    amount: Decimal


@dataclass(eq=False)
class Order:
    left: int = 0


@dataclass(unsafe_hash=True)
class Tag:
    name: int = 0
    uses: int = field(default=0, compare=False)


@dataclass
class Batch:
    left: int = field(init=False)

    def __post_init__(self):
        self.left = 100

    def __eq__(self, other):
        return True


@dataclass
class SeatMap:
    rows: list[int] = field(default_factory=list)

    def __post_init__(self):
        self._taken = []


@dataclass
class Indexed:
    orders: list[Order] = field(default_factory=list)

    def __post_init__(self):
        self.by_place = dict(enumerate(self.orders))


@dataclass
class Desk:
    def __post_init__(self):
        self.numbers = count()


@attrs.define
class Crate:
    numbers: list[int] = attrs.Factory(list)


@attrs.define
class Bill:
    numbers: list[int] = attrs.Factory(list)

    @cached_property
    def total(self):
        return sum(self.numbers)


class Receipt(msgspec.Struct, dict=True):
    numbers: list[int] = []

    @cached_property
    def total(self):
        return sum(self.numbers)


class Guest(pydantic.BaseModel):
    visits: list[datetime] = []
    level: int = 0
    _seen: int = 0


class Point(NamedTuple):
    x: int
    at: datetime


class Entry(NamedTuple):
    """A field of a state. ``change`` is the body of an ``@applies`` method, with ``X`` for the field."""

    declared: str
    default: str
    change: str


PLAIN = {
    "marked": Entry("Annotated[list[int], Line()]", "[]", "X.append(n)"),
    "mapping": Entry("dict[int, float]", "{}", "X.pop(n - 1, None); X[n] = n / 3"),
    "members": Entry("set[int]", "set()", "X.add(n); X.discard(n - 1); self.out.append(min(X))"),
    "frozen": Entry("frozenset[tuple[int, str]]", "frozenset()", "X |= {(n, 'a')}"),
    "row": Entry("tuple[Point, ...]", "()", "X += (Point(n, WINTER),)"),
    "recent": Entry("deque[Line]", "deque(maxlen=7)", "X.appendleft(Line(n))"),
    "queues": Entry("dict[int, deque[datetime]]", "{}", "X.setdefault(n, deque()).append(WINTER)"),
    "tally": Entry("Counter[int]", "Counter()", "X[n] += n - 3"),
    "used": Entry("OrderedDict[int, int]", "OrderedDict()", "X[n] = n; X.move_to_end(n, last=False)"),
    "groups": Entry("defaultdict[int, list[int]]", "defaultdict(list)", "X[n].append(n)"),
    "raw": Entry("bytearray", "bytearray()", "X.append(n)"),
    "lesson": Entry("datetime", "WINTER", "X += timedelta(weeks=n)"),
    "line": Entry("Line", "Line()", "X.note += n; X.currency = str(n)"),
    "slim": Entry("Slim | None", "Slim()", "X.numbers.append(n)"),
    "prices": Entry("list[Price]", "[]", "X += [Price(Decimal('1.50') * n)] * 2"),
    "tags": Entry("set[Tag]", "set()", "X.add(Tag(n, len(X)))"),
    "indexed": Entry("Indexed", "Indexed()", "X = Indexed([*X.orders, Order()]); X.by_place[0].left += n"),
    "crate": Entry("Crate", "Crate()", "X.numbers.append(n)"),
    "guest": Entry("Guest", "Guest()", "X.visits.append(WINTER); X.level = n"),
    "document": Entry("dict[str, Any]", "{}", "X[str(n)] = {'a': [n, None]}"),
}
NOT_PLAIN = {
    "batch": Entry("Batch", "Batch()", "X.left -= n + 1"),
    "seats": Entry("SeatMap", "SeatMap()", "X._taken.append(n); X.rows.append(n)"),
    "book": Entry("list[Order]", "[Order()] * 2", "X[0].left += n"),
    "tagged": Entry("tuple[set[Tag], Tag]", "(lambda tag: ({tag}, tag))(Tag())", "X[1].uses += n"),
    "noted": Entry("Line", "Line()", "X.extra = getattr(X, 'extra', 0) + n"),
    "bill": Entry("Bill", "Bill()", "X.numbers.append(n); self.out.append(X.total)"),
    "receipt": Entry("Receipt", "Receipt()", "X.numbers.append(n); self.out.append(X.total)"),
    "visitor": Entry("Guest", "Guest()", "X._seen += n + 1"),
    "tickets": Entry("Any", "count()", "self.out += [each for _, each in zip([n], X)]"),
    "desk": Entry("Desk", "Desk()", "self.out += [each for _, each in zip([n], X.numbers)]"),
    "free": Entry("set[int]", "set(range(20))", "self.out.append(X.pop()); X.add(self.out[-1])"),
    "zones": Entry("dict[int, set[int]]", "{0: set()}", "some = X[0]; some ^= {8 * n}; self.out += list(some)"),
    "scores": Entry("defaultdict[int, int]", "defaultdict(lambda: 5)", "X[n] += 1"),
    "memo": Entry("int", "0", "self.memo_sum = getattr(self, 'memo_sum', 0) + n"),
}
ENTRIES = PLAIN | NOT_PLAIN

_MODULE = """
from tests.persistence.catalogue import *
from actorkit import Event, PersistentActor, Rejected, State, applies, command, field, query

class Changed(Event):
    n: int

class Drawn(State, dict={has_dict}):
    out: list[int] = []
    {fields}

    @applies(Changed)
    def changed(self, event: Changed) -> None:
        n = event.n
        {changes}

class Holder(PersistentActor[Drawn, Changed], name="drawn"):
    @command
    def change(self, n: int, deletes: bool = False, rejects: bool = False) -> None:
        if deletes:
            self.delete()
        self.emit(Changed(n))
        if rejects:
            raise Rejected("declined")

    @query
    def look(self) -> None:
        global LIVE
        LIVE = self.state
"""


def drawn_module(names, folder, monkeypatch):
    """Write and import a module whose state has these entries. The undo log needs a source file."""
    fields = [
        f"{name}: {ENTRIES[name].declared} = field(default_factory=lambda: {ENTRIES[name].default})" for name in names
    ]
    changes = [ENTRIES[name].change.replace("X", f"self.{name}") for name in names]
    path = folder / "drawn.py"
    path.write_text(
        _MODULE.format(has_dict="memo" in names, fields="\n    ".join(fields), changes="\n        ".join(changes))
    )
    spec = importlib.util.spec_from_file_location("tests.drawn", path)
    module = importlib.util.module_from_spec(spec)
    GENERATED.add(spec.name)
    monkeypatch.setitem(sys.modules, spec.name, module)
    spec.loader.exec_module(module)
    return module


def portrait(value, seen):
    """Describe all that a program can observe of a value, without its ``==`` and without actorkit's own comparison."""
    if isinstance(value, int | float | str | bytearray | Decimal | datetime | count | Price | None):
        return repr(value)
    if not isinstance(value, tuple | frozenset):
        if id(value) in seen:
            return f"object {seen[id(value)]}"
        seen[id(value)] = len(seen)
    if isinstance(value, dict):
        parts = [*value.items()]
    elif isinstance(value, set | frozenset):
        parts = sorted(value, key=repr)
    elif isinstance(value, list | tuple | deque):
        parts = [getattr(value, "maxlen", None), *value]
    else:
        attributes = dict(getattr(value, "__dict__", {}))
        for name in {name for cls in type(value).__mro__ for name in getattr(cls, "__slots__", ())} - {"__dict__"}:
            with suppress(AttributeError):
                attributes[name] = object.__getattribute__(value, name)
        attributes |= {name: getattr(value, name) for name in getattr(value, "__dataclass_fields__", ())}
        parts = sorted(attributes.items())
    return [type(value).__name__, *[portrait(each, seen) for each in parts]]
