"""The places where the bulk of a state can lie, for the tests of slices."""

import typing
from collections import deque
from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass
from typing import Annotated, Any, Final, Generic, NamedTuple, NewType, NotRequired, TypedDict, TypeVar

from msgspec import Meta, Struct, defstruct
from pydantic import BaseModel, Field, HttpUrl, RootModel

from actorkit._base.serialization.model_types import storable

T = TypeVar("T")


class Draft(Struct, tag=True):
    pass


class Open(Struct, Generic[T], tag=True):
    by_id: dict[int, T]


class Closed(Struct, Generic[T], tag=True):
    rows: list[T]


class Nothing(Struct, tag=0, array_like=True):
    pass


class Row(Struct, tag=1, array_like=True):
    cells: list[int]


class Pair(NamedTuple, Generic[T]):
    title: str
    rows: list[T]


class Ledger(TypedDict, Generic[T]):
    title: str
    rows: NotRequired[list[T]]


@dataclass
class Box(Generic[T]):
    content: Final[T]


@dataclass
class SetBox(Box[set[int]]):
    pass


@dataclass
class Shelf(Generic[T]):
    box: Box
    """msgspec reads this as ``Box[T]``."""


class Item(BaseModel):
    number: int


class Catalog(BaseModel, extra="allow"):
    items: dict[int, Item] = Field(alias="Items")
    home: HttpUrl = HttpUrl("https://example.com")
    anything: Any = (1, 2)
    _count: int = 0

    def model_post_init(self, context):
        self._count = len(self.items)


class Listing(BaseModel, Generic[T]):
    content: T


def catalog(bulk):
    return Catalog(Items={number: Item(number=number) for number in bulk}, extra={1})


Numbers = NewType("Numbers", list[int])

PLACES = {
    "tagged union": (Draft | Open[int] | Closed[int], lambda bulk: Open(dict.fromkeys(bulk, 1))),
    "tagged union of arrays": (Nothing | Row, Row),
    "list in a union": (list[int] | dict[int, int] | str, list),
    "dict in a union": (list[int] | dict[int, int] | str, lambda bulk: dict.fromkeys(bulk, 1)),
    "union in a dict": (dict[str, Draft | Closed[int]], lambda bulk: {"a": Draft(), "b": Closed(bulk)}),
    "tuple": (tuple[int, ...], tuple),
    "fixed tuple": (tuple[str, set[int]], lambda bulk: ("a", set(bulk))),
    "frozenset": (frozenset[int], frozenset),
    "member of a set": (set[frozenset[int]], lambda bulk: {frozenset(bulk)}),
    "named tuple": (Pair[int], lambda bulk: Pair("a", bulk)),
    "typed dict": (Ledger[int], lambda bulk: {"rows": bulk, "title": "a"}),
    "generic dataclass": (Box[tuple[int, ...]], lambda bulk: Box(tuple(bulk))),
    "generic base": (SetBox, lambda bulk: SetBox(set(bulk))),
    "type variable": (Box, Box),
    "bare generic field": (Shelf[set[int]], lambda bulk: Shelf(Box(set(bulk)))),
    "model": (Catalog, catalog),
    "root model": (RootModel[set[int]], RootModel[set[int]]),
    "union of models": (Item | Catalog | None, catalog),
    "union in a model": (Listing[Item | Catalog], lambda bulk: Listing[Item | Catalog](content=catalog(bulk))),
    "list beside a model": (Item | list[int], list),
    "model beside a dict": (Catalog | dict[str, Any], catalog),
    "any": (Any, lambda bulk: {"a": [bulk]}),
    "bare dict": (dict, lambda bulk: {(1, 2): bulk}),
    "bare list": (list, list),
    "bare tuple": (tuple, tuple),
    "bare deque": (deque, deque),
    "sequence": (Sequence[int], list),
    "mapping": (Mapping[str, Set[int]], lambda bulk: {"a": set(bulk)}),
    "new type": (Numbers, list),
    "annotated": (Annotated[list[int], Meta(min_length=20)] | None, list),
    "unhashable metadata": (Annotated[list[int], Meta(min_length=20), []], list),
}
"""A declared type, and the function that puts a list of numbers into a value of that type."""
PLACES["unhashable metadata in a union"] = (Annotated[list[int], Meta(min_length=20), []] | None, list)
Several = typing.TypeAliasType("Several", frozenset[T] | None, type_params=(T,))
PLACES["alias"] = (Several[int], frozenset)


def holding(declared, value):
    """Return a state whose one field has this type and this value."""
    return defstruct("Holding", [("held", storable(declared))])(value)
