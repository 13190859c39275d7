"""A query that only reads gets the state without a copy. No other query can change it, however it tries."""

import heapq
import importlib
import math
import operator
import sys
from collections import Counter, defaultdict
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from enum import Enum
from functools import cached_property, lru_cache, wraps
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

import attrs
import pydantic
import pytest

from actorkit import HandlerFailed, Rejected, State, StateActor, command, field, published, query

PAGE = 2
KEPT: dict[str, Any] = {}
HOOK: Any = None


class Kind(Enum):
    BOOK = "book"
    PEN = "pen"


@dataclass
class Line:
    kind: Kind
    units: int
    price: Decimal

    @property
    def amount(self) -> Decimal:
        return self.units * self.price


class Summary(NamedTuple):
    lines: int
    amount: Decimal


class Unknown(Rejected):
    def __init__(self, article: str) -> None:
        super().__init__(f"There is no {article}.")
        self.article = article


class Cart(State):
    lines: dict[str, Line] = field(default_factory=dict)
    numbers: list[int] = field(default_factory=list)
    rows: list[list[int]] = field(default_factory=list)
    tags: set[str] = field(default_factory=set)

    def line(self, article: str) -> Line:
        if article not in self.lines:
            raise Unknown(article)
        return self.lines[article]

    def take(self) -> int:
        return self.numbers.pop()


def filled() -> Cart:
    lines = {"a": Line(Kind.BOOK, 2, Decimal("1.50")), "b": Line(Kind.PEN, 1, Decimal(4))}
    return Cart(lines, [3, 1, 2], [[1], [2]], {"x", "y"})


def first(values: list[Any], count: int = PAGE) -> list[Any]:
    return values[:count]


S = TypeVar("S", bound=State)


class Filled(StateActor[S]):
    @command
    def fill(self) -> None:
        self.state = filled()

    @query
    def read(self) -> Cart:
        return self.state


class Reader(Filled[Cart], name="state.reader"):
    @published
    def size(self) -> int:
        return len(self.state.lines)

    @query
    def units(self, id: str) -> int:
        return self.state.line(id).units

    @query
    def summary(self) -> Summary:
        amount = Decimal(0)
        for line in self.state.lines.values():
            amount += line.amount
        return Summary(self.size(), amount)

    @query
    def dearest(self) -> list[str]:
        return first(sorted(self.state.lines, key=lambda each: -self.state.lines[each].price))

    @query
    def like(self, wanted: Line) -> list[Line]:
        found = []
        for line in self.state.lines.values():
            if line.kind is wanted.kind and line.kind != Kind.PEN:
                packs = math.ceil(line.units / 3)
                found.append(Line(line.kind, packs, line.price))
        return found

    @query
    def kinds(self) -> dict[str, int]:
        counts: Counter[str] = Counter()
        for line in self.state.lines.values():
            counts[line.kind.value] += 1
        return dict(counts)

    @query
    def label(self) -> str:
        is_late = self.context.now - timedelta(days=1) > datetime(2000, 1, 1, tzinfo=UTC)
        return f"{self.entity_id}/{self.version} {', '.join(sorted(self.state.tags)).upper()} {is_late}"


def counted_encodings(monkeypatch, cls):
    encoding = cls.entity_type.state_encoding
    encode = encoding.encode
    encoded = []

    def counted(state):
        encoded.append(state)
        return encode(state)

    monkeypatch.setattr(encoding, "encode", counted)
    return encoded


async def test_a_query_that_only_reads_does_not_encode_the_state(actor_system, monkeypatch):
    reader = (await actor_system(Reader)).get(Reader, "r")
    await reader.fill()
    encoded = counted_encodings(monkeypatch, Reader)
    assert await reader.units("a") == 2
    with pytest.raises(Unknown):
        await reader.units("c")
    assert await reader.summary() == (2, Decimal(7))
    assert await reader.dearest() == ["b", "a"]
    assert await reader.like(Line(Kind.BOOK, 0, Decimal(0))) == [Line(Kind.BOOK, 1, Decimal("1.50"))]
    assert await reader.kinds() == {"book": 1, "pen": 1}
    assert await reader.label() == "r/1 X, Y True"
    (await reader.read()).numbers.clear()
    assert await reader.read() == filled()
    assert encoded == []


def emptying(method):
    @wraps(method)
    def wrapper(self):
        self.state.numbers.clear()
        return method(self)

    return wrapper


def with_default(values, change=list.clear):
    change(values)


@dataclass
class Sorted:
    values: list[int]

    def __post_init__(self):
        self.values.sort()


class Drain:
    def __contains__(self, values):
        return values.pop()


class Ranking:
    def __init__(self, values):
        self.values = values

    @property
    def values(self):
        return self._values

    @values.setter
    def values(self, values):
        values.sort()
        self._values = values


@attrs.define
class Converted:
    values: list[int] = attrs.field(converter=with_default)


@dataclass
class Bag:
    values: list[int]

    def __or__(self, other):
        return Bag(self.values or other.values)

    def add(self, value):
        self.values.append(value)


@dataclass(eq=False)
class Queue:
    values: list[int]

    @lru_cache  # noqa: B019
    def __getitem__(self, index):
        return self.values.pop(index)


class Meddler(Filled[Cart], name="state.meddler"):
    @property
    def next_number(self) -> int:
        return self.state.take()

    @query
    def by_method(self) -> None:
        self.state.numbers.sort()

    @command
    def clear(self) -> None:
        self.delete()

    @query
    def by_method_with_the_name_of_a_command(self) -> None:
        self.state.numbers.clear()

    @query
    def by_property(self) -> int:
        return self.next_number

    @query
    def by_field(self) -> None:
        self.state.lines["a"].units += 1

    @query
    def by_deletion(self) -> None:
        del self.state.lines["a"]

    @query
    def by_alias(self) -> None:
        numbers = []
        if self.version:
            numbers = self.state.numbers
        numbers += sum(self.state.rows, [])  # noqa: RUF017

    @query
    def by_loop_variable(self) -> None:
        row = []
        for row in self.state.rows:
            row[0] = 9

    @query
    def by_element_of_a_copy(self) -> None:
        rows = list(self.state.rows)
        rows[0] *= 2

    @query
    def by_pattern(self) -> None:
        row = []
        match self.state.rows:
            case [row, _]:
                row.append(1)

    @query
    def by_unbound_method(self) -> None:
        list(map(list.pop, self.state.rows))

    @query
    def by_library(self) -> None:
        heapq.heapify(self.state.numbers)

    @query
    def by_name(self) -> None:
        operator.methodcaller("clear")(self.state.numbers)

    @query
    def by_initializer(self) -> None:
        self.state.numbers.__init__()

    @query
    def by_constructor(self) -> None:
        Sorted(self.state.numbers)

    @query
    def by_special_method(self) -> bool:
        return self.state.numbers in Drain()

    @query
    def by_wrapped_special_method(self) -> int:
        return Queue(self.state.numbers)[0]

    @query
    def by_setter(self) -> None:
        Ranking(self.state.numbers)

    @query
    def by_converter(self) -> None:
        Converted(self.state.numbers)

    @query
    def by_result_of_an_operator(self) -> None:
        bag = Bag(self.state.numbers) | Bag([])
        bag.add(1)

    @query
    def by_default(self) -> None:
        with_default(self.state.numbers)

    @query
    def by_import(self) -> None:
        from random import Random  # noqa: PLC0415 - the case under test

        Random(1).shuffle(self.state.numbers)

    @query
    @emptying
    def by_decorator(self) -> None:
        pass

    @query
    def keep(self) -> None:
        KEPT["numbers"] = self.state.numbers

    @query
    def hooked(self) -> None:
        if HOOK is not None:
            HOOK(self.state.numbers)

    @query
    def units(self) -> int:
        return self.state.line("a").units


@pytest.mark.parametrize("name", [name for name in vars(Meddler) if name.startswith("by_")])
async def test_a_query_that_changes_the_state_fails_and_leaves_nothing(actor_system, name):
    meddler = (await actor_system(Meddler)).get(Meddler, "m")
    await meddler.fill()
    with pytest.raises(HandlerFailed, match=f"{name} changed Cart"):
        await getattr(meddler, name)()
    assert await meddler.read() == filled()


async def test_what_a_query_keeps_is_no_longer_the_state(actor_system):
    meddler = (await actor_system(Meddler)).get(Meddler, "m")
    await meddler.fill()
    await meddler.keep()
    KEPT.pop("numbers").clear()
    assert await meddler.read() == filled()


@pytest.mark.parametrize(
    ("name", "holder", "attribute", "value"),
    [
        ("hooked", sys.modules[__name__], "HOOK", list.clear),
        ("units", Cart, "line", lambda self, key: self.lines.pop(key)),
    ],
)
async def test_code_that_is_replaced_later_cannot_change_the_state(
    actor_system, monkeypatch, name, holder, attribute, value
):
    meddler = (await actor_system(Meddler)).get(Meddler, "m")
    await meddler.fill()
    encoded = counted_encodings(monkeypatch, Meddler)
    await getattr(meddler, name)()
    assert encoded == []
    monkeypatch.setattr(holder, attribute, value)
    with pytest.raises(HandlerFailed, match="changed Cart"):
        await getattr(meddler, name)()
    assert await meddler.read() == filled()


class Seen(State):
    by_id: defaultdict[str, int] = field(default_factory=lambda: defaultdict(int))


class Watcher(StateActor[Seen], name="state.watcher"):
    @query
    def look(self, id: str) -> int:
        return self.state.by_id[id] + len(self.state.by_id)


async def test_a_missing_key_of_a_defaultdict_does_not_stay(actor_system):
    watcher = (await actor_system(Watcher)).get(Watcher, "w")
    assert [await watcher.look(id) for id in "abc"] == [1, 1, 1]


class Tally(pydantic.BaseModel):
    by_id: defaultdict[str, int] = pydantic.Field(default_factory=lambda: defaultdict(int))


class Tallied(State):
    tally: Tally = field(default_factory=Tally)


class ModelWatcher(StateActor[Tallied], name="state.model-watcher"):
    @query
    def look(self, id: str) -> int:
        return self.state.tally.by_id[id] + len(self.state.tally.by_id)


async def test_a_missing_key_of_a_defaultdict_in_a_model_does_not_stay(actor_system):
    watcher = (await actor_system(ModelWatcher)).get(ModelWatcher, "w")
    assert [await watcher.look(id) for id in "abc"] == [1, 1, 1]


LIBRARY = """
from dataclasses import dataclass, field

@dataclass
class Rota:
    names: list[str] = field(default_factory=lambda: ["ann", "bob"])

    def get(self):
        self.names.reverse()
        return self.names[0]
"""
PROGRAM = """
from actorkit import State, StateActor, field, query
from {library} import Rota

class Duty(State):
    rota: Rota = field(default_factory=Rota)

class Desk(StateActor[Duty], name="state.desk"):
    @query
    def names(self) -> list[str]:
        return self.state.rota.names

    @query
    def who(self) -> str:
        return self.state.rota.get()

    @query
    def last(self) -> str:
        return self.state.rota.names.pop()
"""


@pytest.fixture
def program(tmp_path, monkeypatch):
    """A module whose state has a record from an installed library."""
    library = f"library_{tmp_path.name}"
    name = f"program_{tmp_path.name}"
    installed = tmp_path / "site-packages"
    installed.mkdir()
    (installed / f"{library}.py").write_text(LIBRARY)
    (tmp_path / f"{name}.py").write_text(PROGRAM.format(library=library))
    monkeypatch.syspath_prepend(installed)
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module(name)
    del sys.modules[name]
    del sys.modules[library]


async def test_a_method_of_a_library_is_not_harmless_by_its_name(actor_system, monkeypatch, program):
    desk = (await actor_system(program.Desk)).get(program.Desk, "d")
    with pytest.raises(HandlerFailed, match="who changed Duty"):
        await desk.who()
    encoded = counted_encodings(monkeypatch, program.Desk)
    assert await desk.names() == ["ann", "bob"]
    assert encoded == []


def edit(module, old, new):
    path = Path(module.__file__)
    path.write_text(path.read_text().replace(old, new))


async def test_a_source_that_was_edited_after_the_import_proves_nothing(actor_system, program):
    edit(program, ".pop()", "[-1]")
    desk = (await actor_system(program.Desk)).get(program.Desk, "d")
    with pytest.raises(HandlerFailed, match="last changed Duty"):
        await desk.last()
    assert await desk.names() == ["ann", "bob"]


class Cached(Filled[Cart], name="state.cached"):
    @cached_property
    def _count(self) -> int:
        return len(self.state.numbers)

    @query
    def count(self) -> int:
        return self._count


async def test_a_cached_property_does_not_outlast_its_query(actor_system):
    cached = (await actor_system(Cached)).get(Cached, "c")
    assert await cached.count() == 0
    await cached.fill()
    assert await cached.count() == 3
