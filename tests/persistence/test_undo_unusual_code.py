"""Unusual ``@applies`` code does the same with an undo log, and is then undone exactly or not at all."""

from collections import Counter, defaultdict
from enum import StrEnum
from functools import partial, reduce, singledispatchmethod
from typing import Any, NamedTuple

import pytest

from actorkit import State, field
from actorkit.persistence.recovering.undo_log import UndoLog

pytestmark = pytest.mark.thorough


class Size(StrEnum):
    LARGE = "large"


class Place(NamedTuple):
    row: int


class Tree(dict):
    def __missing__(self, key):
        self[key] = Tree()
        return self[key]


class Recorded:
    def __get__(self, instance, owner):
        return instance.values[-1] if instance else self

    def __set__(self, instance, value):
        instance.values.append(value)


class Gauge:
    level = Recorded()

    def __init__(self):
        self.values = [0]

    def __repr__(self):
        return repr(self.values)


class Shop(State):
    text: str = ""
    queue: list[int] = field(default_factory=lambda: [1, 2, 3])
    sizes: set[Size] = field(default_factory=lambda: {Size.LARGE})
    places: set[Place] = field(default_factory=lambda: {Place(1)})
    prices: set[float] = field(default_factory=lambda: {1.0})
    counts: Any = field(default_factory=Counter)
    tree: Any = field(default_factory=Tree)
    gauge: Any = field(default_factory=Gauge)
    stock: Any = field(default_factory=lambda: defaultdict(int))

    @property
    def apples(self):
        return self.stock["apples"]

    def join(self, numbers):
        queue = self.queue
        queue += numbers

    @singledispatchmethod
    def note(self, text):
        self.text = text

    def dispatch(self, name):
        return ACTIONS[name](self)


def serve(shop, _=None):
    shop.queue.pop(0)
    return shop


def rotate(shop, _):
    shop.queue += (shop.queue.pop(0) for _ in range(2))


def rotate_by_slice(shop, _):
    shop.queue[1:] = (shop.queue.pop(0) for _ in range(2))


def format_locals(shop, event):
    shop.text = "{event}".format(**locals())


def evaluate(shop, event):
    shop.text = eval("event * 2")


def set_level(shop, _):
    shop.gauge.level = 5


ACTIONS = {"serve": serve}

REVERSIBLE = {
    "extend by own elements": lambda shop, _: shop.queue.extend(shop.queue.pop(0) for _ in range(2)),
    "add own elements": rotate,
    "assign own elements": rotate_by_slice,
    "discard an enum by its value": lambda shop, _: shop.sizes.discard("large"),
    "remove a named tuple by a tuple": lambda shop, _: shop.places.remove((1,)),
    "remove a float by an int": lambda shop, _: shop.prices.difference_update([1]),
    "map a method": lambda shop, _: list(map(shop.join, [[4]])),
    "sort by a method with a table": lambda shop, _: sorted(["serve"], key=shop.dispatch),
    "reduce with a helper": lambda shop, _: reduce(serve, [1], shop),
    "look a helper up": lambda shop, _: globals()["serve"](shop),
}
OTHERS = {
    "format locals": format_locals,
    "evaluate": evaluate,
    "call a method through its class": lambda shop, _: Counter.update(shop.counts, "ab"),
    "read a missing key": lambda shop, _: shop.tree["a"]["b"],
    "read a missing key in a property": lambda shop, _: shop.apples,
    "set a descriptor": set_level,
    "dispatch by type": lambda shop, event: shop.note(event),
}


def check(change):
    plain = Shop()
    logged = Shop()
    log = UndoLog(logged, copies_large=False)
    change(plain, "event")
    log.apply(change, logged, "event")
    assert repr(logged) == repr(plain) != repr(Shop())
    if log.undo():
        assert repr(logged) == repr(Shop())
    return log


@pytest.mark.parametrize("name", REVERSIBLE)
def test_a_change_is_undone_exactly(name):
    assert check(REVERSIBLE[name]).why_incomplete == ""


@pytest.mark.parametrize("name", OTHERS)
def test_a_change_that_cannot_be_followed_is_still_made_as_written(name):
    assert check(OTHERS[name]).why_incomplete


def test_the_reason_for_an_incomplete_log_shows_no_state():
    shop = Shop(text="secret")
    log = UndoLog(shop, copies_large=False)
    log.apply(lambda _, function: function(), shop, partial(serve, shop))
    assert "partial" in log.why_incomplete
    assert "secret" not in log.why_incomplete


LIBRARY = """
def replace(shop, event):
    shop.text = event

def count(shop):
    shop.queue.append(0)
"""


def test_a_function_of_another_package_is_not_trusted_for_its_name():
    library = {"__name__": "pytest.library"}
    exec(LIBRARY, library)
    assert check(library["replace"]).why_incomplete
    assert check(lambda shop, _: library["count"].__get__(shop)()).why_incomplete
