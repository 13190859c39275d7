"""Which views may be stored: the code that is understood, the code that is not, and variables that change later."""

import decimal
import sys
from types import ModuleType

import pytest

from actorkit.persistence.state_code import may_change_without_events, uses_other_packages
from examples.capacity_service.entity import Pool

pytestmark = [pytest.mark.thorough, pytest.mark.each_python]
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

CALLS = 0
SEEN = [0]

def counts():
    global CALLS
    CALLS += 1
    SEEN[0] += 2
    RATES["a"] += 1000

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
def program(monkeypatch, tmp_path):
    def load(expression, default=1):
        module = ModuleType("meters")
        monkeypatch.setitem(sys.modules, "meters", module)
        file = tmp_path / "meters.py"
        file.write_text(PROGRAM.format(expression=expression, default=default))
        exec(compile(file.read_text(), file, "exec"), vars(module))
        assert module.Meter.text.identity
        return module

    return load


def test_the_capacity_service_qualifies():
    assert Pool.availability.identity
    assert Pool.availability.inputs().uncovered == ""
    assert not may_change_without_events(Pool.entity_type)
    assert not uses_other_packages(Pool.entity_type)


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
    ],
)
def test_plain_code_is_covered(program, expression):
    inputs = program(expression).Meter.text.inputs()
    assert inputs.uncovered == ""
    assert not inputs.have_changed()


@pytest.mark.parametrize(
    ("expression", "cause"),
    [
        ("open('rates').read()", "open"),
        ("FILE.read_text()", "FILE"),
        ("os.environ[self.entity_id]", "os"),
        ("getenv(self.entity_id)", "getenv"),
        ("time.time()", "time"),
        ("datetime.now()", "now"),
        ("Stamped()", "now"),
        ("Noted()", "getcwd"),
        ("random.random()", "random"),
        ("uuid.uuid4()", "uuid"),
        ("yarl.URL('a')", "yarl"),
        ("[hash(each) for each in 'ab']", "hash"),
        ("getattr(SETTINGS, self.entity_id)", "getattr"),
        ("type(self).__name__", "__name__"),
        ("RATES['a']", "RATES"),
        ("SETTINGS.tags", "tags"),
        ("SETTINGS", "tags"),
        ("cached()", "cached"),
        ("imports()", "socket"),
        ("SET_LATER", "SET_LATER"),
        ("self.last", "Meter.touch"),
        ("Vault.open(None, self.state.name)", "Vault"),
    ],
)
def test_any_other_input_is_named(program, expression, cause):
    assert cause in program(expression).Meter.text.inputs().uncovered


@pytest.mark.parametrize(
    ("expression", "variable"),
    [
        ("RATE", "RATE"),
        ("SETTINGS.vat", "SETTINGS.vat"),
        ("LIMITS.most", "LIMITS.most"),
        ("LIMITS", "LIMITS.most"),
        ("self.factor", "Meter.factor"),
        ("self.absent", "Meter.absent"),
    ],
)
def test_a_later_assignment_is_noticed(program, expression, variable):
    module = program(expression)
    early = module.Meter.text.inputs()
    exec(f"{variable} = 77", vars(module))
    assert early.have_changed()
    assert module.Meter.text.inputs().have_changed()


def test_a_counter_is_an_input_only_where_the_code_reads_it(program):
    module = program("counts()")
    module.counts()
    assert module.Meter.text.inputs().uncovered == ""
    assert not module.Meter.text.inputs().have_changed()

    assert "SEEN" in program("counts() or SEEN[0]").Meter.text.inputs().uncovered

    module = program("counts() or CALLS")
    module.counts()
    assert module.Meter.text.inputs().have_changed()


def test_another_rounding_is_noticed(program):
    inputs = program("round(Decimal('0.25'), 1)").Meter.text.inputs()
    with decimal.localcontext(rounding=decimal.ROUND_HALF_UP):
        assert inputs.have_changed()


def test_the_default_of_an_added_field_is_part_of_the_identity(program):
    first = program("self.state.count").Meter.text.identity
    assert program("self.state.count").Meter.text.identity == first
    assert program("self.state.count", default=2).Meter.text.identity != first


def test_the_name_of_a_keyword_argument_is_part_of_the_identity(program):
    in_days = program("timedelta(days=1)").Meter.text.identity
    assert program("timedelta(hours=1)").Meter.text.identity != in_days


def test_a_command_with_the_name_of_a_field_counts_only_if_the_view_may_call_it(program):
    assert program("self.state.count").Meter.text.inputs().uncovered == ""
    assert program("self.step()").Meter.text.inputs().uncovered == "time"
