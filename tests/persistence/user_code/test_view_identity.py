"""A view's identity changes with the code behind its values, and not with other edits."""

import os
import subprocess
import sys

import pytest
from structlog.testing import capture_logs

pytestmark = pytest.mark.thorough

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
def identity(load):
    return lambda source, **options: load("identified_shop", source, **options).Product.offer.identity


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
    "any method of the state": ("return 12", "return 0"),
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
    "a helper of commands": ("    @query", "    def check(self): ...\n\n    @query"),
    "a docstring": ('"""The offer."""', '"""An offer."""\n        # A comment'),
    "an index": ("version=1", "indexes=[by('label')]"),
    "a new command": ("    @query", "    @command\n    def nothing(self) -> None: ...\n\n    @query"),
}


@pytest.mark.parametrize("edit", RELATED)
def test_it_changes_with(identity, edit):
    assert identity(edited(*RELATED[edit])) != identity(SOURCE)
    assert identity(edited(*RELATED[edit]), has_source=False) != identity(SOURCE, has_source=False)


@pytest.mark.parametrize("edit", UNRELATED)
def test_it_does_not_change_with(identity, edit):
    assert identity(edited(*UNRELATED[edit])) == identity(SOURCE)


# Declarations, and an expression that the published method evaluates. Each § stands for 1 in one process and for 2 in
# another: as text in a second release, and where possible also as a value from the environment.
RATES = "class Rates:\n de = §\n"
SETTINGS = "class Settings(BaseModel):\n host: str = str(§)\n vat: int = 7\n def dsn(self): return self.host\n"
SETTINGS += " def gross(self): return self.vat\nsettings = Settings()\n"
GETTER = "import dataclasses, functools\n@dataclasses.dataclass\nclass Options:\n host: int\n vat: int = 7\n"
GETTER += "@functools.cache\ndef options(): return Options(host=§)\n"
POINT = "import dataclasses\n@dataclasses.dataclass(frozen=True)\nclass Point:\n x: int\n"
FILLED = "import functools\nclass Tax:\n rate = functools.cached_property(lambda self: 0)\ntax = Tax(); tax.rate = §"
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
    "a third-party value": ("import pydantic; CDN = pydantic.HttpUrl('http://cdn%d.example' % §)", "CDN"),
    "an environment variable": ("", "§"),
    "a variable that a helper reads": ("def setting(name): return os.getenv(name)", "setting('SHOP_NUMBER')"),
    "a secret": ("import pydantic; KEY = pydantic.SecretStr(str(§))", "KEY.get_secret_value()"),
    "a setting": (SETTINGS, "settings.host"),
    "a setting that a method reads": (SETTINGS, "settings.dsn()"),
    "all settings": (SETTINGS, "settings.model_dump()"),
    "a getter": (GETTER, "options().host"),
    "a key that is a record": (POINT + "PRICES = {Point(§): 5}", "PRICES.get(self.version)"),
    "a compared record": (POINT + "LIMIT = Point(§)", "Point(1) == LIMIT"),
    "a shown record": (POINT + "LIMIT = Point(§)", "f'{LIMIT}'"),
    "an imported getenv": ("from os import getenv", "getenv('SHOP_NUMBER')"),
    "an itemgetter": ("import operator; get = operator.itemgetter(§)", "get([1, 2, 3])"),
    "a filled property": (FILLED, "tax.rate"),
    "a UserDict": ("import collections\nclass Rates(collections.UserDict): ...\nR = Rates(de=§)", "R[self.entity_id]"),
    "the keys of a dict": ("KEYS = {§: 0}.keys()", "1 in KEYS"),
    "a passed dict's order": ("TIERS = dict.fromkeys([§, 1, 2])", "list(TIERS)[0]"),
    "the order of steps": ("STEPS = [dict.fromkeys([§, 1, 2], len)]", "STEPS"),
    "a subclass of a number": ("import decimal\nclass Fee(decimal.Decimal): ...\nFEE = Fee(§)", "FEE"),
    "an attribute of a member": ("import enum\nclass Plan(enum.Enum):\n A = 1\nPlan.A.fee = §", "Plan(1).fee"),
    "a closure": ("def times(n): return lambda x: n * x\ntwice = times(§)", "twice(1)"),
    "a registry": ("RULES = {}\nRULES['a'] = (lambda: 1, lambda: 2)[§ - 1]", "RULES[self.entity_id]()"),
    "a record of a stored class": ("ZERO = Offer(price=§, label='')", "ZERO"),
    "a template": ("import string; TEXT = string.Template(str(§))", "TEXT.substitute()"),
    "a parsed file": ("import configparser as c; INI = c.ConfigParser({'a': str(§)})", "INI.get('DEFAULT', 'a')"),
    "a private name": ("class Tax:\n __de = §\n def of(self): return self.__de\nTAX = Tax()", "TAX.of()"),
    "a library's object that is set up later": ("import json; J = json.JSONEncoder()\nJ.indent = §", "J.encode(1)"),
    "the order of keys": ("TIERS = dict.fromkeys([§, 1, 2])", "list(TIERS.items())"),
}
ONLY_AS_TEXT = {"the name of a class", "the name of a function", "a model's option"}
ONLY_AS_TEXT |= {"a library's object that is set up later"}
OF_ONE_PROCESS = {
    "another setting": (SETTINGS, "settings.vat"),
    "a setting that another method reads": (SETTINGS, "settings.gross()"),
    "settings that are passed on": (SETTINGS + "def vat(given): return given.vat", "vat(settings)"),
    "another field of a getter": (GETTER, "options().vat"),
    "whether a getter has run": (GETTER + "§ == 1 and options()", "options().vat"),
    "a missing key": ("CONFIG = {'host': §}", "CONFIG.get('vat', 7)"),
    "a key as an attribute": ("class C(dict):\n __getattr__ = dict.get\nCONFIG = C(host=§, vat=7)", "CONFIG.vat"),
    "settings in a partial": (SETTINGS + "import functools; f = functools.partial(lambda s: s.vat, settings)", "f()"),
    "another key": ("CONFIG = {'host': §, 'vat': 7}", "CONFIG['vat'] + CONFIG.get('vat')"),
    "another environment variable": ("", "os.environ.get('SHOP_FEE')"),
    "an unread secret": ("import pydantic; KEY = pydantic.SecretStr(str(§))", "KEY"),
    "a logger": ("import logging; log = logging.getLogger(str(§))", "log.debug('')"),
    "the flags of a context": ("import decimal; EXACT = decimal.Context(); EXACT.divide(1, § + 1)", "EXACT.abs(1)"),
    "a local of the same name": ("port = §\ndef doubled(port): return 2 * port", "doubled(1)"),
    "a table from a set": ("TABLE = dict.fromkeys([§, 1, 2], 0)", "TABLE[self.version]"),
}


def program(declarations, expression, number):
    return ("import os\n" + edited("Money(21)", expression) + declarations).replace("§", number)


@pytest.mark.parametrize("case", [case for case in IMPLICIT if "§" in "".join(IMPLICIT[case])])
def test_it_covers_the_statements_that_the_method_uses(identity, case):
    first, again, second = (identity(program(*IMPLICIT[case], number)) for number in "112")
    assert first == again
    assert first != second


@pytest.mark.parametrize("case", [case for case in IMPLICIT | OF_ONE_PROCESS if case not in ONLY_AS_TEXT])
def test_it_covers_exactly_the_values_that_the_method_reads(identity, monkeypatch, case):
    identities = []
    for number in "112":
        monkeypatch.setenv("SHOP_NUMBER", number)
        identities.append(identity(program(*(IMPLICIT | OF_ONE_PROCESS)[case], "int(os.environ['SHOP_NUMBER'])")))
    first, again, second = identities
    assert first == again
    assert (first != second) == (case in IMPLICIT)


def test_it_covers_each_module_from_which_a_function_imports_a_name(identity, load):
    source = edited("Money(21)", "rate(1)")
    source += "def rate(n):\n if n: from rates_eu import of\n else: from rates_us import of\n return of()"
    identities = set()
    for eu, us in (1, 1), (1, 2), (2, 1):
        load("rates_eu", f"def of(): return {eu}")
        load("rates_us", f"def of(): return {us}")
        identities.add(identity(source))
    assert len(identities) == 3


@pytest.mark.parametrize(("expression", "is_covered"), [("self.rate", True), ("0", False)])
def test_it_covers_a_constructor_only_for_the_attributes_that_the_method_reads(identity, expression, is_covered):
    constructor = "    def __init__(self): self.set_up()\n    def set_up(self): self.rate = §\n    FEE = 14"
    source = edited("Money(21)", expression).replace("    FEE = 14", constructor)
    assert (identity(source.replace("§", "1")) != identity(source.replace("§", "2"))) == is_covered


def test_a_large_constant_hides_no_code(identity):
    source = edited("Money(21)", "TABLE or outer()")
    source += "TABLE = [[n] for n in range(20_000)]\ndef outer(): return inner()\ndef inner(): return "
    assert identity(source + "1") != identity(source + "2")


def test_it_changes_with_the_version_of_a_package_that_the_code_uses(identity, monkeypatch):
    source = edited("Money(21)", "click.unstyle(Money(21))") + "import click\n"
    versions = {"pydantic": "2", "aiohttp": "3", "click": "8"}
    monkeypatch.setattr("actorkit.persistence.user_code.identity.versions_of", versions.get)
    before = identity(source)
    versions["aiohttp"] = "4"
    assert identity(source) == before
    versions["pydantic"] = "3"
    assert identity(source) == before
    versions["click"] = "9"
    assert identity(source) != before


def test_code_that_cannot_be_read_counts_as_new_each_time(identity, monkeypatch):
    def fail(text):
        raise MemoryError

    monkeypatch.setattr("actorkit.persistence.user_code.sources.outline_of", fail)
    with capture_logs() as lines:
        assert identity(SOURCE) != identity(SOURCE)
    assert [line["event"] for line in lines] == ["analysis.failed"] * 2


def test_an_object_that_cannot_be_inspected_fails_nothing(load):
    source = edited("Money(21)", "PROXY.rate")
    source += "class Proxy:\n def __getattribute__(self, name): raise RuntimeError\nPROXY = Proxy()"
    first, again = (load("identified_shop", source).Product.offer.identity for _ in range(2))
    assert first == again


@pytest.mark.slow
def test_it_is_the_same_in_another_process_and_module(identity, tmp_path):
    script = tmp_path / "script.py"
    script.write_text(SOURCE + "print(Product.offer.identity)")
    command = [sys.executable, script]
    printed = subprocess.check_output(command, env=os.environ | {"PYTHONHASHSEED": "7"}, text=True)
    assert printed.strip() == identity(SOURCE)
