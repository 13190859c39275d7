"""A ``frozendict`` is stored, compared and checked as a dict is."""

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from typing import Annotated, Any
from zoneinfo import ZoneInfo

import msgspec
import pytest

from actorkit import (
    ActorSystem,
    Event,
    IdempotencyKeyReused,
    PersistentActor,
    Rejected,
    Run,
    State,
    StateActor,
    applies,
    by_each,
    command,
    published,
    query,
    upcasts,
    workflow,
)
from actorkit._base.serialization.comparison import find_difference
from actorkit._base.serialization.encoding import Encoding
from actorkit._base.serialization.schemas import encode_schema, incompatibilities, schema_of
from actorkit._base.serialization.values import canonical
from actorkit.errors import DeclarationError
from actorkit.persistence.extension.stream_starts import EntityCodec
from actorkit.testing import given
from actorkit.workflow.function.step_inputs import Matcher, inputs_of
from actorkit.workflow.function.variables import Memory
from actorkit.workflow.model.outcomes import StepOutcome
from tests.support.waiting import PATIENCE_S, until

thorough = pytest.mark.thorough
NINE = datetime(2027, 3, 22, 9, tzinfo=ZoneInfo("Europe/Berlin"))


@dataclass(frozen=True)
class Labelled:
    labels: frozendict[str, str]


class Stock(State):
    units: frozendict[str, int] = frozendict()
    labels: Mapping[str, str] = frozendict()


class Shelf(StateActor[Stock]):
    @command
    def stock(self, units: frozendict[str, int]) -> int:
        self.state.units |= {name: self.state.units.get(name, 0) + count for name, count in units.items()}
        return sum(self.state.units.values())

    @command
    def label(self, labels: Mapping[str, str] = frozendict(floor="1")) -> Mapping[str, str]:
        self.state.labels = frozendict(labels)
        return self.state.labels

    @command
    def refuse(self) -> None:
        raise Rejected("It is full.", free=frozendict(nails=(1, 2)))

    @published(indexes=[by_each("labels")])
    def shown(self) -> Labelled:
        return Labelled(frozendict(self.state.labels))


class Booked(Event):
    times: frozendict[str, datetime]
    notes: Mapping[str, str] = frozendict()


class Times(State):
    times: frozendict[str, datetime] = frozendict()
    kinds: tuple[str, ...] = ()

    @applies(Booked)
    def booked(self, event: Booked) -> None:
        self.times |= event.times
        self.kinds += (type(event.notes).__name__,)


class Calendar(PersistentActor[Times, Booked]):
    @command
    def book(self, times: frozendict[str, datetime]) -> None:
        self.emit(Booked(times, frozendict(by="phone")))

    @query
    def booked(self) -> Times:
        return self.state


@workflow
async def approval(run: Run) -> str:
    return await run.wait(str, about=frozendict(order=1, line=2))


async def test_a_retry_may_have_its_items_in_another_order():
    async with ActorSystem("memory://") as system:
        stock = system.get(Shelf, "s-1").stock.options(idempotency_key="delivery-4")
        assert await stock(frozendict(nails=3, bolts=4)) == 7
        assert await stock(frozendict(bolts=4, nails=3)) == 7
        with pytest.raises(IdempotencyKeyReused):
            await stock(frozendict(bolts=3, nails=4))


def test_it_has_the_digest_of_an_equal_dict():
    frozen = frozendict(b=[Decimal("1.50")], a=frozendict(y={2, 1}, x=None))
    assert canonical(frozen) == canonical({"a": {"x": None, "y": {1, 2}}, "b": [Decimal("1.5")]})


@thorough
async def test_a_mapping_takes_it_and_a_view_indexes_it():
    async with ActorSystem("memory://") as system:
        assert await system.get(Shelf, "a").label() == {"floor": "1"}
        assert await system.get(Shelf, "b").label(frozendict(floor="2")) == {"floor": "2"}
        view = system.view(Shelf.shown)
        await view.caught_up(deadline_s=PATIENCE_S)
        assert list(view.find(labels=frozendict(floor="2")).entries) == ["b"]
        with pytest.raises(Rejected) as caught:
            await system.get(Shelf, "a").refuse()
        assert caught.value.details == {"free": {"nails": (1, 2)}}
        with pytest.raises(TypeError, match="frozendict"):
            await system.get(Shelf, "a").stock({"nails": 1})


@thorough
async def test_times_keep_their_zone_and_a_replay_sees_the_same_classes(tmp_path):
    url = f"sqlite:///{tmp_path}/journal.db"
    async with ActorSystem(url) as system:
        await system.get(Calendar, "a").book(frozendict(call=NINE))
        live = await system.get(Calendar, "a").booked()
    async with ActorSystem(url) as system:
        replayed = await system.get(Calendar, "a").booked()
    assert replayed.times["call"].tzinfo is NINE.tzinfo
    assert replayed == live


@thorough
@pytest.mark.filterwarnings("error")
def test_a_state_with_one_gets_snapshots():
    state = Times(frozendict(call=NINE))
    assert find_difference(state, Encoding(Times, "", is_state=True).store(state)[1]) is None
    assert find_difference(state, Times(frozendict(call=NINE.replace(hour=10)))) is not None
    given(Calendar).when(lambda calendar: calendar.book(frozendict(call=NINE)))


@thorough
async def test_a_signal_may_name_its_subject_in_another_order():
    async with ActorSystem("memory://") as system:
        run = system.get(approval, "a")
        await run.start()

        async def waits():
            return (await run.status()).waiting_for

        await until(waits, "the run waits")
        await run.signal("yes", about=frozendict(line=2, order=1))
        assert await asyncio.wait_for(run.result(), PATIENCE_S) == "yes"


def test_a_default_with_mutable_values_is_refused():
    class Columns(State):
        cards: frozendict[str, list[str]] = frozendict(open=[])

    with pytest.raises(DeclarationError, match="default_factory"):

        class Board(StateActor[Columns]): ...


def placed(mapping: Any, field: str) -> Any:
    line = msgspec.defstruct("Line", [(field, int, 0)])
    return schema_of(msgspec.defstruct("Placed", [("lines", mapping[str, line])]))


@pytest.mark.parametrize("before", [dict, frozendict])
@pytest.mark.parametrize("after", [dict, frozendict])
def test_a_renamed_field_inside_it_is_incompatible(before, after):
    stored = encode_schema(placed(before, "cents"))
    assert incompatibilities(placed(after, "cents"), stored) == []
    assert [each.field for each in incompatibilities(placed(after, "amount"), stored)] == [
        "lines.amount",
        "lines.cents",
    ]


@thorough
def test_a_value_inside_it_must_round_trip():
    class Line(msgspec.Struct, frozen=True):
        cents: int

    class Discounted(Line, frozen=True): ...

    with pytest.raises(TypeError, match="subclass"):
        Encoding(frozendict[str, Line], "").store(frozendict(tea=Discounted(1)))


@thorough
def test_pydantic_checks_and_stores_it():
    import pydantic  # noqa: PLC0415

    class Order(pydantic.BaseModel):
        prices: frozendict[str, Decimal]
        extra: Any = None

    order = Order(prices=frozendict(tea=Decimal("1.50")), extra=frozendict(at=(1, Decimal(2))))
    copy = Encoding(Order, "").store(order)[1]
    assert copy == order
    assert type(copy.extra) is frozendict
    checked = Encoding(frozendict[str, Annotated[int, pydantic.Field(gt=0)]], "")
    assert checked.store(frozendict(a=1))[1] == frozendict(a=1)
    with pytest.raises(TypeError, match="greater than 0"):
        checked.store(frozendict(a=0))


@pytest.mark.parametrize("captured", [lambda rates: rates, lambda rates: [Labelled(rates)]])
def test_a_replay_compares_one_that_a_closure_has_captured(captured):
    def difference(first, again):
        stored = inputs_of(Memory(None), [captured(first)]).request
        outcome = StepOutcome("charge", 1, b"digest", 0, request=stored)
        return Matcher().difference(outcome, inputs_of(Memory(None), [captured(again)]), None)

    assert difference(frozendict(tea="7", fig="19"), frozendict(fig="19", tea="7")) is None
    assert "other arguments" in difference(frozendict(tea="7", fig="19"), frozendict(tea="19", fig="7"))


def test_an_upcaster_may_return_one():
    class Moved(Event, version=2):
        times: frozendict[str, datetime]

    @upcasts(Moved, version=1)
    def add_names(fields):
        return frozendict(times=frozendict(start=fields["start"]))

    stored, _ = Encoding(dict[str, datetime], "").store({"start": NINE})
    moved = EntityCodec([Moved]).decode(Moved.event_name, 1, stored)
    assert moved.times["start"].tzinfo == NINE.tzinfo
