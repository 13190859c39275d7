"""Values in the ``Any`` fields of Pydantic models come back with their types."""

from collections import OrderedDict
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum
from typing import Any
from uuid import UUID

import msgspec
import pytest
from asyncpg.pgproto import pgproto
from hypothesis import example, given, settings
from hypothesis import strategies as st
from pydantic import BaseModel, ConfigDict, HttpUrl

from actorkit import Event, Run, step, upcasts, workflow
from actorkit._base.serialization.encoding import Encoding
from actorkit._base.serialization.models import loaded_from_json, shown
from actorkit.persistence.events import EventCodec

pytestmark = pytest.mark.thorough


class Item(BaseModel):
    id: UUID = UUID(int=7)
    price: Decimal = Decimal("1.50")
    sold: datetime = datetime(2027, 1, 1, 9, tzinfo=timezone(timedelta(hours=2)))
    sizes: tuple[int, ...] = (1, 2)


class Hook(BaseModel):
    model_config = ConfigDict(extra="allow")
    payload: dict[str, Any] = {}
    either: Item | list[Any] | None = None
    by_id: dict[UUID, Any] = {}


class DatedHook(Hook):
    """A declared datetime selects another encoder."""

    at: datetime | None = None


class Colour(Enum):
    RED = "red"


@step
async def echo(hook: Hook) -> Hook:
    return hook


@workflow(name="untyped.forward")
async def forward(run: Run, hook: Hook) -> Hook:
    return await echo(hook)


async def test_the_result_of_model_dump_passes_through_a_run(actor_system):
    system = await actor_system()
    back = await system.get(forward, "r")(Hook(payload=Item().model_dump()))
    assert repr(back.payload) == repr(Item().model_dump())


ZONES = st.sampled_from([None, UTC, timezone(timedelta(hours=5, minutes=30))])
SINGLE = st.one_of(
    st.none() | st.booleans() | st.integers(-9, 9) | st.sampled_from(["", "1.5", "2027-01-01", b"x"]),
    st.decimals(-99, 99, places=2) | st.uuids() | st.dates(),
    st.timedeltas(timedelta(days=-9), timedelta(days=9)),
    st.datetimes(*map(datetime.fromisoformat, ("1900-01-01", "2200-01-01")), timezones=ZONES).map(
        lambda at: at.replace(fold=0)
    ),
    st.times().map(lambda at: at.replace(fold=0)),
)
VALUES = st.recursive(
    SINGLE | st.sets(st.dates(), max_size=2) | st.frozensets(st.tuples(st.uuids()), max_size=2),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.tuples(inner, inner)
        | st.dictionaries(st.sampled_from(["a", "1", 1]), inner, max_size=3)
    ),
    max_leaves=6,
)
ENCODINGS = {cls: Encoding(cls, "") for cls in (Hook, DatedHook)}


@settings(max_examples=100)
@given(st.sampled_from([Hook, DatedHook]), VALUES)
@example(Hook, ())
def test_any_value_comes_back_equal(cls, value):
    hook = cls(payload={"a": value}, either=[value], by_id={UUID(int=1): value}, more=value)
    encoding = ENCODINGS[cls]
    assert encoding.decode(encoding.store(hook)[0]) == hook


def test_the_stored_form_is_plain_for_upcasters_and_json_columns():
    hook = Hook(payload={"price": Decimal("1.50"), "days": {3: (date(2027, 1, 2),)}})
    stored = msgspec.msgpack.decode(ENCODINGS[Hook].encode(hook))
    assert stored["payload"] == {"price": "1.50", "days": {3: ["2027-01-02"]}}
    assert "__types__" not in shown(hook)
    through_json = loaded_from_json(Hook, msgspec.json.decode(msgspec.json.encode(stored)))
    assert through_json.payload == {"price": Decimal("1.50"), "days": {"3": (date(2027, 1, 2),)}}
    assert "__types__" not in msgspec.msgpack.decode(ENCODINGS[Hook].encode(Hook(payload={"a": [1, "x"]})))


def test_an_upcaster_may_change_or_remove_a_typed_value():
    class Called(Event, version=2):
        hook: Hook

    @upcasts(Called, version=1)
    def change(members):
        members["hook"]["payload"] |= {"price": "free", "sizes": 3}
        del members["hook"]["payload"]["sold"]
        return members

    codec = EventCodec([Called])
    payload, _ = codec.encode(Called(Hook(payload=Item().model_dump())))
    assert codec.decode("Called", 1, payload).hook.payload == {"id": UUID(int=7), "price": "free", "sizes": 3}


def test_a_uuid_from_asyncpg_is_a_uuid():
    id = pgproto.UUID(str(UUID(int=7)))
    assert Encoding(UUID, "").store(id)[1] == UUID(int=7)
    assert ENCODINGS[Hook].store(Hook(payload={"id": id}))[1].payload == {"id": UUID(int=7)}


@pytest.mark.parametrize(
    ("value", "remedy"),
    [
        (Colour.RED, "Declare .*Colour.*JSON"),
        (HttpUrl("https://example.org"), "Declare .*model.*JSON"),
        (OrderedDict(a=1), "convert .*OrderedDict.* dict"),
    ],
)
def test_another_value_is_refused_with_a_remedy(value, remedy):
    with pytest.raises(TypeError, match=rf"hook\.payload.*{remedy}"):
        ENCODINGS[Hook].store(Hook(payload={"a": value}), "hook")
