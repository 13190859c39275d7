"""A state's identity changes with the statements that build the state, and with the values that they read."""

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from actorkit.persistence.user_code.identity import identity_of_state

SHOP = '''
"""A shop."""
from __future__ import annotations

import dataclasses
import enum
import functools
import logging
import re
import typing
from collections import defaultdict
from decimal import Decimal

import msgspec

from actorkit import Event, PersistentActor, State, applies, command, field, query
from actorkit.persistence.events import upcasts
import shop.prices as prices
from shop.prices import rounded

log = logging.getLogger("shop")
FEES = {"card": 3, "cash": 0}
KNOWN = frozenset({"a", "b", "c"})
CODE = re.compile("[a-z]+")
FIRST = Decimal("1.5")
POINTS = defaultdict(lambda: 13)


class Cents(int):
    pass


STAMP = Cents(77)


class Kind(enum.Enum):
    BOOK = "book"
    TOY = "toy"


GIFTS = {Kind.BOOK, Kind.TOY}


@dataclasses.dataclass(frozen=True)
class Discount:
    percent: int

    def of(self, cents: int) -> int:
        return cents * self.percent // 100

    def in_words(self) -> str:
        return f"{self.percent} off"


SUMMER = Discount(20)


class Settings:
    def __init__(self, node: str, rate: int) -> None:
        self.node = node
        self.rate = rate

    def by_rate(self, cents: int) -> int:
        return cents + 17 * self.rate


SETTINGS = Settings("node-1", 33)
by_rate = SETTINGS.by_rate


def logged(function):
    @functools.wraps(function)
    def wrapper(*args):
        return function(*args) + 0
    return wrapper


@logged
def even(n: int) -> bool:
    return n == 0 or odd(n - 1)


def odd(n: int) -> bool:
    return n != 0 and even(n - 1)


@functools.cache
def bonus(cents: int) -> int:
    return cents // 10


@functools.singledispatch
def weight(value) -> int:
    return 1


@weight.register
def _(value: str) -> int:
    return 2


half = functools.partial(rounded, 2)


class Item(msgspec.Struct):
    name: str
    cents: int = 5

    def total(self) -> int:
        return self.cents * 3

    def shown(self) -> str:
        return "item " + self.name


class Sold(Event, version=2):
    item: Item
    kind: Kind = Kind.BOOK
    count: int = 1


@upcasts(Sold, version=1)
def with_item(members):
    return {"item": {"name": "old"}}


class Closed(Event):
    pass


class Sales(State):
    """All that was sold."""
    LIMIT: typing.ClassVar[int] = 100
    cents: int = 0
    items: list[Item] = field(default_factory=lambda: [Item("first")])

    @property
    def full(self) -> bool:
        return self.cents > 1_000

    @property
    def euros(self) -> int:
        return self.cents // 100

    @euros.setter
    def euros(self, euros: int) -> None:
        self.cents = euros * 100 + 0

    @staticmethod
    def least() -> int:
        return 7

    def described(self) -> str:
        return "sales"

    @applies(Sold)
    def sold(self, event: Sold) -> None:
        """Adds it."""
        if self.full or self.cents > self.LIMIT or event.kind in GIFTS:
            log.info("more")
        fees = [FEES[each] + 1 for each in FEES if each not in {"x", "y", "z"}]
        self.cents += event.item.total() + prices.vat(event.count) + half(5) + SUMMER.of(9) + self.least() + sum(fees)
        self.cents += even(4) + bonus(5) + weight(event.count) + int(FIRST) + bool(CODE.match("a")) + ("a" in KNOWN)
        from shop.late import later
        self.cents += later()

    @applies(Closed)
    def closed(self, event: Closed) -> None:
        self.cents = by_rate(self.cents) + POINTS["x"] + STAMP
        self.euros = 5
        self.cents = 0


class Shop(PersistentActor[Sales, Sold | Closed]):
    @command
    def sell(self) -> None:
        self.emit(Sold(Item("x")))

    @query
    def all(self) -> int:
        return self.state.cents
'''
PRICES = """
RATE = 19


def vat(cents: int) -> int:
    return cents * RATE // 100


def rounded(to: int, cents: int) -> int:
    return cents // to * to


def unused() -> int:
    return 1
"""
LATE = """
def later() -> int:
    return 11
"""


@pytest.fixture
def shop(load: Any) -> Any:
    """Return the identity after edits: pairs of an old text, which the shop's modules have once, and a new one."""

    def made(*changes: str, has_source: bool = True) -> bytes:
        for old in filter(None, changes[::2]):
            assert (SHOP + PRICES + LATE).count(old) == 1
        package = load("shop", "")
        for name, source in (("prices", PRICES), ("late", LATE), ("sales", SHOP)):
            for old, new in zip(changes[::2], changes[1::2], strict=True):
                source = source.replace(old, new) if old else source
            setattr(package, name, load(f"shop.{name}", source, has_source=has_source))
        return identity_of_state(package.sales.Sales).digest

    return made


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("old", "new"),
    [
        ('"node-1", 33', '"node-1", 34'),
        ("17 * self.rate", "18 * self.rate"),
        ("self.cents = 0", "self.cents = 1"),
        ("self.cents += event", "self.cents -= event"),
        ("return self.cents > 1_000", "return self.cents > 2_000"),
        ("return 7", "return 8"),
        ("lambda: 13", "lambda: 14"),
        ("Cents(77)", "Cents(78)"),
        ("euros * 100 + 0", "euros * 100 + 1"),
        ("= 100\n", "= 101\n"),
        ('"card": 3', '"card": 4'),
        ("FEES[each] + 1", "FEES[each] + 2"),
        ('{"x", "y", "z"}', '{"x", "y"}'),
        ('{"a", "b", "c"}', '{"a", "b"}'),
        ("[a-z]+", "[a-y]+"),
        ('"1.5"', '"2.5"'),
        ("self.cents * 3", "self.cents * 4"),
        ("Discount(20)", "Discount(30)"),
        ("self.percent // 100", "self.percent // 10"),
        ("RATE = 19", "RATE = 7"),
        ("// to * to", "// to"),
        ("partial(rounded, 2)", "partial(rounded, 3)"),
        ("*args) + 0", "*args) + 1"),
        ("return n != 0 and", "return n == 1 and"),
        ("cents // 10\n", "cents // 11\n"),
        ("    return 2", "    return 3"),
        ("return 11", "return 12"),
        ('{"name": "old"}', '{"name": "older"}'),
        ("count: int = 1", "count: int = 2"),
        ("cents: int = 5", "cents: int = 6"),
        ("count: int = 1", "count: float = 1"),
        ('Item("first")', 'Item("second")'),
        ('TOY = "toy"', 'TOY = "game"'),
        ("GIFTS = {Kind.BOOK, Kind.TOY}", "GIFTS = {Kind.BOOK}"),
        ("    cents: int = 0\n", "    cents: int = 0\n    more: int = 0\n"),
    ],
)
def test_it_changes_with(shop: Any, old: str, new: str) -> None:
    assert shop(old, new) != shop()
    assert shop(old, new, has_source=False) != shop(has_source=False)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ('return "sales"', 'return "no sales"'),
        ('"item " + self.name', '"an item " + self.name'),
        ('f"{self.percent} off"', 'f"{self.percent} less"'),
        ("node-1", "node-2"),
    ],
)
def test_a_statement_counts_as_a_whole(shop: Any, old: str, new: str) -> None:
    assert shop(old, new) != shop()


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("", ""),
        ('"""A shop."""', "# A comment\n\n\n"),
        ('        """Adds it."""\n', "        # Says more\n\n"),
        ('"""All that was sold."""', '"""What was sold."""'),
        ('self.emit(Sold(Item("x")))', 'self.emit(Sold(Item("y")))'),
        ("return self.state.cents", "return self.state.cents + 1"),
        ("    return 1\n", "    return 5\n"),
        ("def unused", "def another() -> None: ...\n\n\ndef unused"),
        ("CODE = ", "OTHER = 5\nCODE = "),
        ("PersistentActor[Sales, Sold | Closed]", "PersistentActor[Sales, Sold]"),
    ],
)
def test_it_does_not_change_with(shop: Any, old: str, new: str) -> None:
    if "return 1\n" in old:
        old, new = "unused() -> int:\n" + old, "unused() -> int:\n" + new
    assert shop(old, new) == shop()


def test_a_value_counts_only_if_running_code_reads_it(shop: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    edit = '"node-1", 33', 'os.environ["SHOP_NODE"], int(os.environ["SHOP_RATE"])', "import re\n", "import os, re\n"
    digests = []
    for node, rate in ("a", "1"), ("b", "1"), ("a", "2"):
        monkeypatch.setenv("SHOP_NODE", node)
        monkeypatch.setenv("SHOP_RATE", rate)
        digests.append(shop(*edit))
    assert digests[0] == digests[1]
    assert digests[0] != digests[2]


def test_a_file_that_was_replaced_after_the_import_does_not_count(load: Any) -> None:
    text = "from actorkit import State\nclass Sales(State):\n    def fee(self): return {}\n"
    old = load("replaced", text.format(1))
    Path(old.__file__).write_text(text.format(20))
    of_old = identity_of_state(old.Sales).digest
    assert of_old != identity_of_state(load("replaced", text.format(20)).Sales).digest


def test_a_long_chain_of_conditions_is_read(shop: Any) -> None:
    branches = "".join(f"    elif cents == {number}: return {number}\n" for number in range(400))
    old = "    return cents * RATE"
    new = f"    if cents < 0: return 0\n{branches}{old}"
    assert shop(old, new) == shop(old, new)
    assert shop(old, new) != shop(old, new.replace("return 399", "return 0"))


def test_the_name_of_a_keyword_argument_counts(shop: Any) -> None:
    old = "self.euros = 5"
    assert shop(old, "self.euros = dict(net=5)") != shop(old, "self.euros = dict(gross=5)")


def test_methods_whose_names_are_made_up_count_too(shop: Any) -> None:
    old, asking = "fees = [", "getattr(self, 'descr' + 'ibed')\n        fees = ["
    assert shop(old, asking) != shop(old, asking, '"sales"', '"no sales"')


@pytest.mark.parametrize("method", ["__str__", "__repr__"])
def test_a_text_method_counts_although_no_code_names_it(shop: Any, method: str) -> None:
    used = "def in_words", f"def {method}", "self.euros = 5", "self.euros = len(str(SUMMER))"
    assert shop(*used) != shop(*used, "} off", "} less")


@pytest.mark.slow
def test_it_is_the_same_in_every_process_whether_compiled_there_or_before(tmp_path: Path) -> None:
    package = tmp_path / "shop"
    package.mkdir()
    # A package that imports itself has its modules first.
    (package / "__init__.py").write_text("")
    (package / "sales.py").write_text(SHOP)
    (package / "prices.py").write_text(PRICES)
    (package / "late.py").write_text(LATE)
    ask = (
        "from shop.sales import Sales; from actorkit.persistence.user_code.identity import identity_of_state;"
        "print(identity_of_state(Sales).digest.hex())"
    )
    answers: set[str] = set()
    for seed in ("1", "2", "3"):
        environment = {**os.environ, "PYTHONHASHSEED": seed, "PYTHONPATH": str(tmp_path)}
        asked = subprocess.run([sys.executable, "-c", ask], env=environment, capture_output=True, text=True, check=True)
        answers.add(asked.stdout)
    assert len(answers) == 1
