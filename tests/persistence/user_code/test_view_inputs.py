"""Which views may be stored: the code that is understood, the code that is not, and variables that change later."""

import decimal

import pytest

from examples.capacity_service.entity import Pool

pytestmark = pytest.mark.thorough
PROGRAM = """
import dataclasses, enum, functools, math, os, pathlib, random, time, typing, uuid
from collections import Counter
from datetime import datetime, timedelta
from decimal import Decimal
from os import getenv
import msgspec, yarl
from actorkit import Event, PersistentActor, Sealed, State, Vault, added, applies, command, published

class Color(enum.Enum):
    RED = "red"

class Pair(typing.NamedTuple):
    left: int

@dataclasses.dataclass
class Settings:
    vat: int = 19
    tags: list[str] = dataclasses.field(default_factory=list)

class Limits(msgspec.Struct):
    most: int = 3

class Stamped(msgspec.Struct):
    at: datetime = msgspec.field(default_factory=datetime.now)

class Noted(msgspec.Struct):
    note: str = added(default_factory=os.getcwd)

RATE = 2
RATES = dict(a=1)
SETTINGS = Settings()
LIMITS = Limits()
FILE = pathlib.Path("rates")

@functools.cache
def cached():
    return 1

def imports():
    import socket
    return socket.gethostname()

class Counted(Event):
    step: int = added(default={default})

class Count(State):
    count: int = 0
    name: Sealed[str] | None = None

    @applies(Counted)
    def counted(self, event: Counted) -> None:
        self.count += event.step

class Meter(PersistentActor[Count, Counted]):
    factor = 1
    last = 0

    @command
    def touch(self) -> None:
        self.last = 1

    @command
    def step(self) -> float:
        return time.time()

    @published
    def text(self) -> str:
        return str({expression})
"""


@pytest.fixture
def program(load):
    def loaded(expression, default=1):
        module = load("meters", PROGRAM.format(expression=expression, default=default))
        assert module.Meter.text.identity
        return module

    return loaded


def test_the_capacity_service_qualifies():
    assert Pool.availability.code.uncovered == ""
    assert not Pool.entity_type.code.is_doubted


@pytest.mark.parametrize(
    "expression",
    [
        "[self.entity_id, self.version, self.state.name]",
        "sum(each * RATE for each in range(self.factor))",
        "[math.ceil(1.5), Decimal(1), timedelta(1), Counter('a')]",
        "Color.RED.value",
        "Pair(1).left",
        "Settings(7)",
        "SETTINGS.vat + LIMITS.most",
        "RATES[self.entity_id]",
        "getattr(SETTINGS, self.entity_id)",
        "cached()",
        "self.step()",
    ],
)
def test_plain_code_is_covered(program, expression):
    code = program(expression).Meter.text.code
    assert code.uncovered == ""
    assert not code.has_changed()


@pytest.mark.parametrize(
    ("expression", "cause"),
    [
        ("open('rates').read()", "open"),
        ("FILE.read_text()", "read_text"),
        ("os.environ[self.entity_id]", "os"),
        ("getenv(self.entity_id)", "os"),
        ("time.time()", "time"),
        ("datetime.now()", "now"),
        ("Stamped().at", "now"),
        ("Noted().note", "posix"),
        ("random.random()", "random"),
        ("uuid.uuid4()", "uuid4"),
        ("yarl.URL('a')", "yarl"),
        ("[hash(each) for each in 'ab']", "hash"),
        ("imports()", "socket"),
        ("Vault.open(None, self.state.name)", "open"),
    ],
)
def test_any_other_input_is_named(program, expression, cause):
    assert cause in program(expression).Meter.text.code.uncovered


@pytest.mark.parametrize(
    ("expression", "change"),
    [
        ("RATE", "RATE = 77"),
        ("SET_LATER", "SET_LATER = 77"),
        ("SETTINGS.vat", "SETTINGS.vat = 77"),
        ("SETTINGS.tags", "SETTINGS.tags.append('a')"),
        ("LIMITS.most", "LIMITS.most = 77"),
        ("[each.most for each in [LIMITS]]", "LIMITS.most = 77"),
        ("RATES[self.entity_id]", "RATES['a'] = 77"),
        ("self.factor", "Meter.factor = 77"),
    ],
)
def test_a_later_change_is_noticed(program, expression, change):
    module = program(expression)
    assert not module.Meter.text.code.has_changed()
    exec(change, vars(module))
    assert module.Meter.text.code.has_changed()


def test_reading_the_generated_docstring_of_a_dataclass_changes_nothing(program):
    """An `Api` reads it for its OpenAPI document, before the node's start or after it."""
    unread = program("Settings()")
    identity = unread.Meter.text.identity
    assert unread.Settings.__doc__.startswith("Settings(")
    assert not unread.Meter.text.code.has_changed()

    read_first = program("Settings()")
    assert read_first.Settings.__doc__
    assert read_first.Meter.text.identity == identity


def test_another_rounding_is_another_identity(program):
    rounded = "round(Decimal('0.25'), 1)"
    with decimal.localcontext(rounding=decimal.ROUND_HALF_UP):
        half_up = program(rounded).Meter.text.identity
    assert program(rounded).Meter.text.identity != half_up


def test_the_default_of_an_added_field_is_part_of_the_identity(program):
    first = program("self.state.count").Meter.text.identity
    assert program("self.state.count").Meter.text.identity == first
    assert program("self.state.count", default=2).Meter.text.identity != first


def test_the_name_of_a_keyword_argument_is_part_of_the_identity(program):
    in_days = program("timedelta(days=1)").Meter.text.identity
    assert program("timedelta(hours=1)").Meter.text.identity != in_days
