"""A datetime keeps its time zone, and a reader that knows no zones gets the same instant and offset."""

from datetime import UTC, datetime, timedelta, tzinfo
from typing import Any
from zoneinfo import ZoneInfo

import msgspec
import pytest

from actorkit import Event, downcasts, upcasts
from actorkit._base.serialization.codec import converted
from actorkit._base.serialization.encoding import Encoding
from actorkit._base.serialization.untyped import restored, tagged
from actorkit._node.admin.values import decoded
from actorkit.persistence.erasure.cipher import plaintext_of
from actorkit.persistence.events import EventCodec

NINE = datetime(2027, 3, 22, 9, tzinfo=ZoneInfo("Europe/Berlin"))
TIMES = [
    NINE,
    NINE.replace(tzinfo=ZoneInfo("Europe/London"), microsecond=999_999),
    NINE.replace(month=10, day=31, hour=2, fold=1),
    NINE.replace(day=28, hour=2),
    NINE.astimezone(UTC),
    NINE.replace(tzinfo=None),
]
ENCODING = Encoding(datetime, "")


@pytest.mark.verifies("P16")
def test_a_week_after_nine_is_nine():
    _, stored = ENCODING.store(NINE)
    assert (stored + timedelta(weeks=1)).isoformat() == "2027-03-29T09:00:00+02:00"


@pytest.mark.parametrize("time", TIMES)
def test_every_reader_gets_what_it_understands(time):
    declared = dict[datetime, tuple[bytes, set[datetime]]]
    value = {time: (b"x", {time})}
    data, stored = Encoding(declared, "").store(value)
    assert repr(stored) == repr(value)
    assert repr(converted(msgspec.msgpack.decode(data), declared)) == repr(value)
    [early] = msgspec.msgpack.decode(data, type=declared)
    assert early.isoformat() == time.isoformat()
    assert repr(msgspec.msgpack.decode(msgspec.msgpack.encode(tagged(time, "")), ext_hook=restored)) == repr(time)


class OfAnotherLibrary(tzinfo):
    """Like a zone of dateutil, it has rules and no ``key``."""

    def __init__(self, name):
        self._zone = ZoneInfo(name)

    def utcoffset(self, value):
        return value and self._zone.utcoffset(value.replace(tzinfo=None))

    def dst(self, value):
        return value and self._zone.dst(value.replace(tzinfo=None))


@pytest.mark.verifies("P16")
def test_a_zone_that_cannot_be_kept_is_refused():
    london = NINE.replace(tzinfo=ZoneInfo("Europe/London"))
    ENCODING.store(london)
    with pytest.raises(TypeError, match=r"extras\[...\] .* without its time zone"):
        Encoding(dict[str, Any], "").store({"at": london}, "extras")
    with pytest.raises(TypeError, match="ZoneInfo"):
        ENCODING.store(NINE.replace(tzinfo=OfAnotherLibrary("Europe/Berlin")))
    with pytest.raises(TypeError, match="without its time zone"):
        Encoding(type(NINE.timetz()), "").store(NINE.timetz())
    for value in NINE, NINE.replace(tzinfo=OfAnotherLibrary("Europe/Berlin")):
        with pytest.raises(TypeError, match=r"astimezone\(UTC\)"):
            plaintext_of(value, datetime)


def test_a_zone_that_keeps_one_offset_loses_nothing():
    Encoding(dict[str, Any], "").store({"at": NINE.astimezone(ZoneInfo("UTC"))})
    tokyo = NINE.replace(tzinfo=OfAnotherLibrary("Asia/Tokyo"))
    assert ENCODING.store(tokyo)[1].isoformat() == tokyo.isoformat()
    assert plaintext_of(NINE.replace(tzinfo=ZoneInfo("Asia/Tokyo")), datetime) == plaintext_of(tokyo, datetime)


def test_text_that_looks_like_a_datetime_stays_text():
    text = msgspec.msgpack.decode(ENCODING.encode(NINE))
    value = (text, NINE.astimezone(UTC))
    assert Encoding(tuple[str, datetime], "").store(value)[1] == value


def test_a_change_of_the_zones_rules_moves_no_stored_time():
    assert ENCODING.decode(ENCODING.encode(NINE).replace(b"+01:", b"+03:")).isoformat() == "2027-03-22T09:00:00+03:00"


def test_an_unknown_zone_is_named():
    with pytest.raises(msgspec.ValidationError, match=r"Evrope/Berlin.*tzdata"):
        ENCODING.decode(ENCODING.encode(NINE).replace(b"069117", b"069118"))


@pytest.mark.parametrize("time", TIMES)
def test_the_digits_of_a_zone_are_not_displayed(time):
    assert decoded(ENCODING.encode(time)) == msgspec.to_builtins(time)


class Booked(Event, name="tests.zoned-booking", version=2):
    starts_at: datetime
    hour: int


@upcasts(Booked, version=1)
def add_hour(old):
    return {"starts_at": old["at"], "hour": datetime.strptime(old["at"], "%Y-%m-%dT%H:%M:%S%z").hour}


@downcasts(Booked, version=1)
def drop_hour(new):
    assert new["starts_at"] == NINE.isoformat()
    return {"at": new["starts_at"]}


def test_casters_see_the_usual_text_and_pass_the_zone_on():
    codec = EventCodec([Booked])
    event = Booked(NINE, 9)
    _, _, replayed = codec.lower(event, codec.encode(event)[0])
    assert repr(replayed) == repr(event)
