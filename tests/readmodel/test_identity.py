"""A view's identity changes with the code behind its values, and not with other edits."""

import os
import subprocess
import sys
from types import ModuleType

import pytest

from actorkit.serialization import fingerprint

pytestmark = [pytest.mark.thorough, pytest.mark.each_python]

SOURCE = '''
from typing import Annotated, NamedTuple

from pydantic import AfterValidator, BaseModel, field_validator

from actorkit import Event, PersistentActor, State, applies, by, command, published, query

HIDDEN = {"a", "b", "c"}


class Money(NamedTuple):
    cents: int

    def __str__(self):
        return f"{self.cents} cents"


class Offer(BaseModel):
    price: int
    label: str
    card: Annotated[str, AfterValidator(lambda card: card[-4:])] | None = None
    stars: int = 3

    @field_validator("label")
    @classmethod
    def shortened(cls, label):
        return label[:20]


class Priced(Event):
    cents: int


class Price(State):
    cents: int = 0

    @applies(Priced)
    def priced(self, event: Priced) -> None:
        self.cents = event.cents

    def net(self):
        return self.cents - 11

    def unused(self):
        return 12


class Rounding:
    def rounded(self, cents):
        return cents // 13


class Product(Rounding, PersistentActor[Price, Priced], name="identified-product"):
    FEE = 14

    @command
    def set_price(self, cents: int) -> None:
        self.emit(Priced(cents + 15))

    @query
    def asked(self) -> int:
        return 16

    def rounded(self, cents):
        return super().rounded(cents) + 17

    @published
    def gross(self) -> int:
        return self.state.net() + 18

    @published
    def other(self) -> int:
        return 19

    @published(version=1)
    def offer(self) -> Offer | None:
        """The offer."""
        if self.entity_id in HIDDEN:
            return None
        return Offer(price=self.rounded(self.gross()) + self.FEE, label=str(Money(21)))
'''


@pytest.fixture
def identity(monkeypatch):
    def of_source(source):
        module = ModuleType("identified_shop")
        monkeypatch.setitem(sys.modules, module.__name__, module)
        exec(source, vars(module))
        return module.Product.offer.identity

    return of_source


def edited(old, new):
    assert SOURCE.count(old) == 1
    return SOURCE.replace(old, new)


RELATED = {
    "the version": ("version=1", "version=2"),
    "the method": ("Money(21)", "Money(0)"),
    "an @applies method": ("= event.cents", "+= event.cents"),
    "a method of the state": ("- 11", "- 0"),
    "a method of the entity": ("+ 17", "+ 0"),
    "an overridden method": ("// 13", "// 1"),
    "a published method that it calls": ("+ 18", "+ 0"),
    "a constant of the class": ("FEE = 14", "FEE = 0"),
    "a constant of the module": ('"b", "c"', '"b"'),
    "a __str__": ("} cents", "} ct"),
    "a default of the value": ("stars: int = 3", "stars: int = 0"),
    "a type in the value": ("price: int", "price: float"),
    "the return type": ("Offer | None", "Offer | int | None"),
    "a validator": ("[:20]", "[:2]"),
    "a validator in an annotation": ("[-4:]", "[-2:]"),
}
UNRELATED = {
    "a command": ("+ 15", "+ 0"),
    "a query": ("return 16", "return 0"),
    "another view": ("return 19", "return 0"),
    "an unused method": ("return 12", "return 0"),
    "a docstring": ('"""The offer."""', '"""An offer."""\n        # A comment'),
    "an index": ("version=1", "indexes=[by('label')]"),
    "a new command": ("    @query", "    @command\n    def nothing(self) -> None: ...\n\n    @query"),
}


@pytest.mark.parametrize("edit", RELATED)
def test_it_changes_with(identity, edit):
    assert identity(edited(*RELATED[edit])) != identity(SOURCE)


@pytest.mark.parametrize("edit", UNRELATED)
def test_it_does_not_change_with(identity, edit):
    assert identity(edited(*UNRELATED[edit])) == identity(SOURCE)


# Declarations and an expression that the published method evaluates. Each § becomes 1 in one release and 2 in another.
RATES = "class Rates:\n de = §\n"
SETTINGS = "class Settings(BaseModel):\n host: str = '§'\n vat: int = 7\nsettings = Settings()"
IMPLICIT = {
    "a format string": (RATES, "'{0.de}'.format(Rates)"),
    "an attrgetter": (RATES + "import operator; get = operator.attrgetter('de')", "get(Rates)"),
    "a quoted attribute": (RATES, "getattr(Rates, 'de')"),
    "a computed attribute": (RATES, "getattr(Rates, self.entity_id)"),
    "a pattern": (RATES + "def get(x):\n match x:\n  case Rates(de=rate): return rate", "get(Rates())"),
    "a computed global": ("rate_de = §", "globals()[f'rate_{self.entity_id}']"),
    "a subclass": ("class Tax: ...\nclass Vat(Tax):\n rate = §", "Tax.__subclasses__()[0].rate"),
    "a constructor": ("class Rate:\n def __new__(cls): return §", "Rate()"),
    "a library's hook": ("import json\nclass Text(json.JSONEncoder):\n def default(self, o): return §", "Text()"),
    "a metaclass": ("class Meta(type):\n de = §\nclass Rates(metaclass=Meta): ...", "Rates.de"),
    "the name of a class": ("class Card§(BaseModel): ...", "Card§()"),
    "the name of a function": ("def rule§(): ...", "rule§.__name__"),
    "a model's option": ("class Card(BaseModel, str_to_upper=§ == 1): ...", "Card()"),
    "the order of a dict": ("TIERS = dict.fromkeys([§, 1, 2])", "[tier for tier in TIERS]"),
    "a third-party value": ("import pydantic; CDN = pydantic.HttpUrl('http://cdn§.example')", "CDN"),
    "an environment variable": ("import os; os.environ['SHOP_VAT'] = '§'", "os.getenv('SHOP_VAT')"),
    "a secret": ("import pydantic; KEY = pydantic.SecretStr('§')", "KEY.get_secret_value()"),
    "a setting": (SETTINGS, "settings.host"),
}
OF_ONE_PROCESS = {
    "another setting": (SETTINGS, "settings.vat"),
    "another key": ("CONFIG = {'host': '§', 'vat': 7}", "CONFIG['vat']"),
    "another environment variable": ("from os import environ; environ['SHOP_VAT'] = '§'", "environ.get('SHOP_FEE')"),
    "an unread secret": ("import pydantic; KEY = pydantic.SecretStr('§')", "KEY"),
    "a logger": ("import logging; log = logging.getLogger('shop§')", "log.debug('')"),
    "the flags of a context": ("import decimal; EXACT = decimal.Context(); EXACT.divide(1, § + 1)", "EXACT.abs(1)"),
}


@pytest.mark.parametrize("case", IMPLICIT | OF_ONE_PROCESS)
def test_it_covers_exactly_what_the_method_reads(identity, monkeypatch, case):
    monkeypatch.setenv("SHOP_VAT", "")
    declarations, expression = (IMPLICIT | OF_ONE_PROCESS)[case]
    source = edited("Money(21)", expression) + declarations
    first, again, second = (identity(source.replace("§", number)) for number in "112")
    assert first == again
    assert (first != second) == (case in IMPLICIT)


def test_a_large_constant_hides_no_code(identity, monkeypatch):
    monkeypatch.setattr(fingerprint, "_OBJECTS_MAX", 500)
    source = edited("Money(21)", "TABLE or outer()")
    source += "TABLE = [[n] for n in range(500)]\ndef outer(): return inner()\ndef inner(): return "
    assert identity(source + "1") != identity(source + "2")


def test_it_changes_with_the_version_of_a_package_that_the_code_uses(identity, monkeypatch):
    versions = {"pydantic": "2", "aiohttp": "3"}
    monkeypatch.setattr(fingerprint, "_versions_of", versions.get)
    before = identity(SOURCE)
    versions["aiohttp"] = "4"
    assert identity(SOURCE) == before
    versions["pydantic"] = "3"
    assert identity(SOURCE) != before


@pytest.mark.slow
def test_it_is_the_same_in_another_process_and_module(identity):
    command = [sys.executable, "-c", SOURCE + "print(Product.offer.identity)"]
    printed = subprocess.check_output(command, env=os.environ | {"PYTHONHASHSEED": "7"}, text=True)
    assert printed.strip() == identity(SOURCE)
