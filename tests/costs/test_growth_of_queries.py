"""A view's query costs what it returns, and a change costs the same, in views of N and of 10 N entries.

The cost is the number of Python calls. Ids count their comparisons and hashes as calls, so sorting in C shows too.
"""

import random
from dataclasses import dataclass
from functools import cache

import pytest

from actorkit import View, by, by_each, by_range, by_window
from actorkit.persistence.indexes import declared_indexes
from actorkit.readmodel import after, at_least, before, between, one_of
from actorkit.readmodel.reading import totals
from actorkit.readmodel.reading.lww_map import LwwMap
from tests.costs.counting import counted_calls

pytestmark = pytest.mark.thorough

N = 1_000
LIMIT = 20
GROWTH_MAX = 1.5
"""A tree grows deeper. A cost that is linear grows 10 times."""
SCATTERED = "a fifth of a range"
SCATTERED_GROWTH_MAX = 4
"""This result lies in 5 leaves of the small view. The cost levels off when each entry comes from a leaf of its own."""


class Id(str):
    __slots__ = ()

    def __lt__(self, other):
        return str.__lt__(self, other)

    def __eq__(self, other):
        return str.__eq__(self, other)

    def __hash__(self):
        return str.__hash__(self)


@dataclass(frozen=True)
class Offer:
    serial: int
    group: int
    half: bool
    tags: tuple[str, ...]
    labels: dict[str, str]
    price: float
    starts: int
    ends: int
    pinned: int | None = None


INDEXED = declared_indexes(
    "it",
    Offer,
    [
        by("serial", "group", "half"),
        by_each("tags", "labels"),
        by_range("price", "pinned"),
        by_window("starts", "ends"),
    ],
)

QUERIES = {
    "no condition": lambda size: {},
    "a unique value": lambda size: {"serial": size // 2},
    "a rare value": lambda size: {"group": 7},
    "a common value": lambda size: {"half": True},
    "a rare item": lambda size: {"tags": "group-7"},
    "a common item": lambda size: {"tags": "all"},
    "a common pair": lambda size: {"labels": {"kind": "room"}},
    "a common and a rare pair": lambda size: {"labels": {"kind": "room", "group": "7"}},
    "half of a range": lambda size: {"price": at_least(0.5)},
    "a fifth of a range": lambda size: {"price": between(0.3, 0.5)},
    "a narrow range": lambda size: {"starts": between(size // 2, size // 2 + 10)},
    "an empty range": lambda size: {"price": at_least(2)},
    "a wide range of the last ids": lambda size: {"starts": after(size // 2)},
    "a short window": lambda size: {"starts": before(size // 2 + 10), "ends": after(size // 2)},
    "a long window of the last ids": lambda size: {"starts": before(size), "ends": after(size // 2)},
    "a rare value in a wide range": lambda size: {"group": 7, "price": at_least(0)},
    "some ids in a wide range": lambda size: {"ids": [Id(f"{n:06}") for n in range(10)], "price": at_least(0)},
}

PAGES = {
    "no condition": lambda size: ({}, "-price"),
    "by id": lambda size: ({"half": True}, None),
    "a common item": lambda size: ({"tags": "all"}, "-price"),
    "a rare item": lambda size: ({"tags": one_of(["group-7", "group-8", "group-9"])}, "price"),
    "matches that all sort last": lambda size: ({"half": True}, "starts"),
    "a range of the sort field": lambda size: ({"starts": after(size // 2)}, "starts"),
    "a range of another field": lambda size: ({"price": at_least(0)}, "-starts"),
    "a field that is mostly None": lambda size: ({}, "-pinned"),
}


class Offers:
    """A view whose times rise with its ids, and whose prices are random."""

    def __init__(self, size):
        self.size = size
        self.rng = random.Random(1)
        self.values = LwwMap(indexed=INDEXED)
        self.version = 0
        for number in self.rng.sample(range(size), size):
            self.put(number)

    def put(self, number, *, shift=0):
        place = number + shift
        group = place // 10
        tags = ("all", f"group-{group}")
        labels = {"kind": "room", "group": str(group)}
        offer = Offer(place, group, place >= self.size // 2, tags, labels, self.rng.random(), place, place + 3)
        self.publish(number, offer)

    def publish(self, number, offer):
        self.version += 1
        self.values.publish(Id(f"{number:06}"), self.version, offer)

    def change(self, count):
        """Change every indexed field of some entries, delete the entries, and create them again."""
        for number in self.rng.sample(range(self.size), count):
            self.put(number, shift=self.size // 2)
            self.publish(number, None)
            self.put(number)

    def query_costs(self):
        costs = {}
        view = View(self.values)
        with counted_calls() as calls:
            for name, conditions in QUERIES.items():
                calls.clear()
                found = view.find(limit=LIMIT, **conditions(self.size))
                costs[name] = calls.total(), len(found.entries)
        return costs

    def page_costs(self):
        """Return the cost of each query's first page and of one from its middle, after earlier pages and changes."""
        costs = {}
        for name, describe in PAGES.items():
            conditions, order_by = describe(self.size)
            query = View(self.values).select(**conditions)
            for _ in range(5):
                middle = query.page(order_by, limit=query.count() // 2).next
            self.change(5)
            with counted_calls() as calls:
                assert len(query.page(order_by, limit=LIMIT).entries) == LIMIT
                assert query.page(order_by, limit=LIMIT, cursor=middle).entries
                query.count()
            costs[name] = calls.total()
        return costs

    def total_cost(self):
        """Return the cost of repeating sums and counts after a few changes."""
        everything = View(self.values).select()
        priced = everything.select(tags="all", price=at_least(0))
        for _ in range(2):
            self.change(5)
            with counted_calls() as calls:
                everything.sum("price")
                priced.sum("serial", by="half")
                priced.count(by="pinned")
                priced.count()
        return calls.total()


@cache
def costs_at(size):
    # A process's first isinstance() with an abstract class walks its subclasses, which must count for neither size.
    Offers(N // 10).query_costs()
    offers = Offers(size)
    costs = {"first after the fill": offers.query_costs()}
    offers.change(size // 20)
    costs["after many changes"] = offers.query_costs()
    with counted_calls() as calls:
        offers.change(100)
    costs["changes"] = calls.total()
    costs["pages"] = offers.page_costs()
    with counted_calls() as calls:
        offers.change(100)
    costs["changes after pages"] = calls.total()
    return costs


@pytest.mark.parametrize("when", ["first after the fill", "after many changes"])
@pytest.mark.parametrize("query", QUERIES)
def test_a_query_costs_what_it_returns(query, when):
    small, found_in_small = costs_at(N)[when][query]
    large, found_in_large = costs_at(10 * N)[when][query]
    assert found_in_large == found_in_small
    assert bool(found_in_large) == (query != "an empty range")
    assert large <= (SCATTERED_GROWTH_MAX if query == SCATTERED else GROWTH_MAX) * small


@pytest.mark.parametrize("query", PAGES)
def test_a_page_and_its_count_cost_the_same_in_a_larger_view(query):
    assert costs_at(10 * N)["pages"][query] <= GROWTH_MAX * costs_at(N)["pages"][query]


def test_a_repeated_sum_costs_the_same_in_a_larger_view(monkeypatch):
    monkeypatch.setattr(totals, "_SCANNED_MAX", N // 4)
    assert Offers(5 * N).total_cost() <= GROWTH_MAX * Offers(N // 2).total_cost()


@pytest.mark.parametrize("changes", ["changes", "changes after pages"])
def test_a_change_costs_the_same_in_a_larger_view(changes):
    assert costs_at(10 * N)[changes] <= GROWTH_MAX * costs_at(N)[changes]
