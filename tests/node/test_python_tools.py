"""Debuggers, tracebacks and warnings see a user's code, and any class of number works where one is expected."""

import asyncio
import dataclasses
import enum
import gc
import inspect
import io
import math
import pdb
import sys
import traceback
from collections.abc import Coroutine
from datetime import datetime
from fractions import Fraction
from itertools import pairwise
from typing import Any
from unittest.mock import Mock
from zoneinfo import ZoneInfo

import msgspec
import pytest

from actorkit import (
    ActorSystem,
    Event,
    HandlerFailed,
    PersistentActor,
    Rejected,
    State,
    SystemSettings,
    applies,
    atomically,
    by_range,
    command,
    published,
    query,
)
from actorkit._base.serialization.encoding import Encoding
from actorkit._base.serialization.plain import Walk
from actorkit.journal.memory import MemoryJournal
from actorkit.journal.settings import WriterSettings
from actorkit.persistence.calls import Call
from actorkit.persistence.settings import PersistenceSettings
from actorkit.readmodel.settings import ReadModelSettings
from actorkit.sharding.settings import ShardingSettings
from actorkit.testing import given

pytestmark = pytest.mark.thorough


class Poured(Event):
    litres: int


class Level(State):
    litres: int = 0

    @applies(Poured)
    def poured(self, event: Poured) -> None:
        self.litres += event.litres


class Gauge(msgspec.Struct, frozen=True):
    litres: int


class Tank(PersistentActor[Level, Poured]):
    @command
    def pour(self, litres: int) -> int:
        if litres < 0:
            raise Rejected("negative")
        self.emit(Poured(litres))
        return self.state.litres

    @command
    def share(self, among: int) -> int:
        return self.state.litres // among

    @command
    def debug(self, litres: int, typed: str) -> str:
        shown = io.StringIO()
        pdb.Pdb(stdin=io.StringIO(typed), stdout=shown, nosigint=True, readrc=False).set_trace()
        self.emit(Poured(litres))
        self.emit(Poured(0))
        return shown.getvalue()

    @query
    def level(self) -> int:
        return self.state.litres

    @published(version=enum.IntEnum("Version", ["first", "second"]).second, indexes=[by_range("litres")])
    def gauge(self) -> Gauge:
        return Gauge(self.state.litres)


@pytest.fixture
async def tank():
    async with ActorSystem("memory://") as system:
        yield system.get(Tank, "a")


async def test_a_traceback_shows_the_handlers_line(tank):
    with pytest.raises(HandlerFailed) as caught:
        await tank.share(0)
    shown = "".join(traceback.format_exception(caught.value))
    assert "in share\n    return self.state.litres // among" in shown
    assert "await tank.share(0)" in shown


async def test_a_debugger_steps_through_a_handler(tank):
    tracer = sys.gettrace()
    try:
        shown = await tank.debug(7, "p litres * 6\nnext\nnext\np self.state\ncontinue\n")
    finally:
        sys.settrace(tracer)
    assert "(Pdb) 42" in shown
    assert "Level(litres=7)" in shown


async def test_the_warning_about_a_forgotten_await_names_the_callers_line(tank):
    with pytest.warns(RuntimeWarning, match="never awaited") as caught:
        tank.pour(1)
    assert (caught[0].filename, caught[0].lineno) == (__file__, inspect.currentframe().f_lineno - 1)


async def test_a_call_is_a_coroutine_and_other_coroutines_are_no_calls(tank):
    both = tank.pour(1), asyncio.sleep(0)
    assert [(isinstance(each, Coroutine), isinstance(each, Call)) for each in both] == [(True, True), (True, False)]
    assert await asyncio.gather(*both) == [1, None]


def with_numbers(settings, convert):
    fields = msgspec.structs.asdict(settings).items()
    return type(settings)(**{name: convert(value) if type(value) in (int, float) else value for name, value in fields})


@pytest.mark.parametrize("convert", [float, Fraction, lambda value: int(value) if value % 1 == 0 else value])
async def test_numbers_of_other_classes_work_as_settings_and_options(convert):
    classes = {"persistence": PersistenceSettings, "sharding": ShardingSettings, "writer": WriterSettings}
    classes["readmodel"] = ReadModelSettings
    settings = {name: with_numbers(cls(), convert) for name, cls in classes.items()}
    key = enum.StrEnum("Key", ["first"]).first
    async with ActorSystem(
        MemoryJournal(payload_max_bytes=convert(10**6)), settings=SystemSettings(**settings)
    ) as system:
        pour = system.get(Tank, "a").pour.options(idempotency_key=key, deadline_s=convert(30.0))
        assert [await pour(2), await pour(2), await system.get(Tank, "a").level()] == [2, 2, 2]


async def test_infinity_works_as_a_limit():
    settings = SystemSettings(persistence=PersistenceSettings(calls_max=math.inf))
    async with ActorSystem("memory://", settings=settings) as system:
        assert await asyncio.gather(*(system.get(Tank, "a").pour(1) for _ in range(2))) == [1, 2]


async def test_a_view_takes_ids_versions_and_limits_of_other_classes():
    id = enum.StrEnum("Id", ["a"]).a
    async with ActorSystem("memory://") as system:
        view = system.view(Tank.gauge)
        waiting = asyncio.create_task(view.wait_for(id, version=Fraction(1), deadline_s=30))
        await asyncio.sleep(0)
        await system.get(Tank, id).pour(2)
        await waiting
        assert view.find(limit=math.inf, ids={id}, where=Mock()).entries == {"a": (Gauge(2), 1)}
        assert not view.scan(bool, limit=math.inf).truncated
        with pytest.raises(TimeoutError, match=r"version 1\.5"):
            await view.wait_for(id, version=1.5, deadline_s=0.01)
        with pytest.raises(TimeoutError, match="no event of 7"):
            await view.wait_for(7, version=1, deadline_s=0.01)


@pytest.mark.parametrize("buffer", [bytes, bytearray, memoryview, msgspec.Raw])
def test_a_time_zone_is_decoded_from_any_buffer(buffer):
    encoding = Encoding(dict[str, datetime], "")
    value = {"noon": datetime(2030, 1, 1, 12, tzinfo=ZoneInfo("Europe/Paris"))}
    assert encoding.decode(buffer(encoding.encode(value)))["noon"].tzinfo == ZoneInfo("Europe/Paris")


def test_a_state_may_hold_mocks_and_subclasses_of_builtins():
    @dataclasses.dataclass
    class Record:
        items: list

    values = [Mock(), Mock(spec=dict), *(type("Derived", (base,), {})() for base in (str, int, dict, list, tuple))]
    for value in values:
        assert "items[...] is a " in Walk(Record([value]), 100).find_unknown()


async def test_a_fraction_works_as_the_deadline_of_a_transaction(tank):
    assert await atomically(tank.pour(1), tank.pour(1), deadline_s=Fraction(30)) == (1, 2)


def test_a_float_works_as_the_time_of_a_given_entity():
    for tank in given(Tank, Poured(1), at=1.8e15), given(Tank, Poured(1)).at(1.8e15):
        tank.when(lambda tank: tank.pour(1)).replies(2)


def test_a_value_that_contains_itself_does_not_overflow_the_stack():
    circle = []
    circle.append(circle)
    with pytest.raises(TypeError, match="contains itself"):
        Encoding(list[Any], "").store(circle)
    record = dataclasses.make_dataclass("Record", [("items", list, dataclasses.field(default_factory=lambda: circle))])
    with pytest.raises(RecursionError):
        Encoding(record, "")


def test_calls_and_activations_leak_no_memory():

    async def use(entities):
        async with ActorSystem("memory://") as system:
            tanks = [system.get(Tank, str(number)) for number in range(entities)]
            calls = [(t.pour(1), t.pour(-1), t.pour.options(idempotency_key="k")(1), t.level()) for t in tanks]
            await asyncio.gather(*(call for each in calls for call in each), return_exceptions=True)

    def blocks_after(entities):
        asyncio.run(use(entities))
        gc.collect()
        return sys.getallocatedblocks()

    counts = [blocks_after(1_000) for _ in range(4)]
    assert min(after - before for before, after in pairwise(counts)) < 500
