"""One release reads the values of another as they were meant, or not at all."""

from collections import deque
from dataclasses import make_dataclass
from datetime import datetime
from enum import Enum
from random import Random
from typing import Any, NamedTuple, TypedDict
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest
from pydantic import BaseModel, create_model
from structlog.testing import capture_logs

from actorkit import Event, PersistentActor, Rejected, State, added, applies, command, downcasts, upcasts
from actorkit._base.serialization.call_schemas import conflicts, value_schema
from actorkit._base.serialization.exchange import OtherRelease
from actorkit._base.serialization.marks import unmarked
from actorkit._base.serialization.signatures import Signature
from actorkit._base.serialization.values import EXACT
from actorkit.errors import IdempotencyKeyReused
from actorkit.persistence.events import EventCodec
from actorkit.persistence.records import decode_outcome, encode_outcome
from actorkit.testing.checkers import Model

pytestmark = pytest.mark.thorough


def echo_of(declared):
    def echo(self, value: declared) -> declared: ...

    return Signature("Echo", echo, {})


def replied(value, writer, reader):
    return echo_of(reader).reply.decode(echo_of(writer).reply.store(value)[0])


def passed(value, writer, reader):
    sender = echo_of(writer)
    return echo_of(reader).decode_sent(sender.encode_sent((value,)), sender.digest((value,)))[0]


def struct(*names, **options):
    return msgspec.defstruct("Money", [(name, int, 0) for name in names], **options)


def omitting(*names):
    return struct(*names, "untouched", omit_defaults=True)


def adding(*names):
    return msgspec.defstruct("Money", [(name, int, added(default=0)) for name in names])


def unset(*names):
    return msgspec.defstruct("Money", [(name, int | msgspec.UnsetType, msgspec.UNSET) for name in (*names, "never")])


def optional_keys(*names):
    return TypedDict("Money", dict.fromkeys((*names, "never"), int), total=False)


def dataclass(*names):
    return make_dataclass("Money", [(name, int, 0) for name in names])


def validated(*names):
    members = {name: pydantic.Field(default=0) for name in names}
    return pydantic.dataclasses.dataclass(type("Money", (), members | {"__annotations__": dict.fromkeys(names, int)}))


def model(*names):
    return create_model("Money", **dict.fromkeys(names, (int, 0)))


class Key(msgspec.Struct, frozen=True):
    id: int


class Other(msgspec.Struct, tag=True):
    pass


def nested(kinds, declared, value):
    """Put a value into a container of each kind. Return the outermost type and value."""
    for kind in kinds:
        row = NamedTuple("Row", [("first", int), ("inner", declared)])  # noqa: UP014
        box = msgspec.defstruct("Box", [("inner", declared)], tag=True)
        declared, value = [
            (list[declared], [value]),
            (dict[int, declared], {1: value}),
            (dict[Key, declared], {Key(1): value}),
            (tuple[str, declared], ("a", value)),
            (declared | None, value),
            (row, row(1, value)),
            (box | Other, box(value)),
        ][kind]
    return declared, value


@pytest.mark.parametrize("record", [struct, omitting, adding, unset, optional_keys, dataclass, validated, model])
def test_a_value_is_refused_exactly_if_a_field_may_have_been_renamed(record, sim_seed):
    random = Random(sim_seed)
    for _ in range(40):
        written = set(random.sample("abc", random.randint(1, 3)))
        known = set(random.sample("abc", random.randint(1, 3)))
        kinds = random.choices(range(7), k=random.randint(0, 3))
        old = record(*sorted(written))
        new = record(*sorted(known))
        writer, value = nested(kinds, old, old(**dict.fromkeys(written, 7)))
        reader, meant = nested(kinds, new, new(**dict.fromkeys(written & known, 7)))
        is_renamed = bool(written - known and known - written)
        assert bool(conflicts(value_schema(reader), value_schema(writer))) == is_renamed
        if is_renamed:
            with pytest.raises(OtherRelease, match="Money"):
                replied(value, writer, reader)
            with pytest.raises(TypeError, match="Money"):
                passed(value, writer, reader)
        else:
            assert replied(value, writer, reader) == meant


@pytest.mark.parametrize("send", [replied, passed])
def test_a_field_that_has_moved_into_a_nested_record_is_refused(send):
    inner = struct("a")
    old = msgspec.defstruct("Outer", [("inner", inner), ("cents", int, 0)])
    new = msgspec.defstruct("Outer", [("inner", struct("a", "cents"))])
    with pytest.raises((TypeError, OtherRelease), match="cents"):
        send(old(inner(), 7), old, new)


@pytest.mark.parametrize("send", [replied, passed])
@pytest.mark.parametrize("options", [{"gt": 0}, {"default_factory": int}])
def test_a_missing_value_never_reads_as_its_pydantic_field(send, options):
    @pydantic.dataclasses.dataclass
    class Money:
        a: int
        b: int = pydantic.Field(**options)

    old = dataclass("a")
    assert conflicts(value_schema(Money), value_schema(old))
    with pytest.raises((TypeError, OtherRelease)):
        send(old(1), old, Money)


def test_a_reply_of_0_4_0_that_omits_defaults_is_checked_too():
    with pytest.raises(OtherRelease):
        echo_of(omitting("b")).reply.decode(msgspec.msgpack.encode({"a": 7}))


@pytest.mark.parametrize("record", [model, dataclass])
def test_a_rename_is_found_inside_a_type_that_only_pydantic_knows(record):
    def box(*names):
        return create_model("Box", items=(deque[record(*names)], ...))

    old = box("a", "b")
    value = old(items=[{"a": 7, "b": 8}])
    assert replied(value, old, box("a")).items[0].a == 7
    assert replied(value, old, box("a", "b", "c")).items[0].a == 7
    with pytest.raises(OtherRelease, match=r"items.b.*items.c"):
        replied(value, old, box("a", "c"))


class Euros(Event, name="Paid"):
    amount: int


class Cents(Event, name="Paid", version=2):
    amount: int


upcasts(Cents, version=1)(lambda old: {"amount": old["amount"] * 100})
downcasts(Cents, version=1)(lambda new: {"amount": new["amount"] // 100})


@pytest.mark.parametrize("send", [replied, passed])
@pytest.mark.parametrize("kind", range(7))
def test_an_event_is_converted_wherever_it_stands(send, kind):
    old, euros = nested([kind], Euros, Euros(7))
    new, cents = nested([kind], Cents, Cents(700))
    assert send(euros, old, new) == cents
    assert send(cents, new, old) == euros


@pytest.mark.parametrize("kind", range(7))
@pytest.mark.parametrize(
    "inner", [Cents(700), *(omitting(*"abcdefghijklmno"[:count])(*range(1, 16)) for count in (14, 15))]
)
def test_removing_the_marks_restores_the_bytes(inner, kind):
    declared, value = nested([kind], type(inner), inner)
    marked = echo_of(declared).reply.encode(value)
    assert marked != unmarked(marked)
    assert unmarked(marked) == msgspec.msgpack.encode(value)


class Mills(Event, name="Paid", version=2):
    amount: int


upcasts(Mills, version=1)(lambda old: {"amount": old["amount"] * 1000})


def many(kinds, event, is_dict):
    """Return the type and the value of a long collection of nested events."""
    declared, value = nested(kinds, type(event), event)
    values = [None, *[value] * 20]
    if is_dict:
        return dict[int, declared | None], dict(enumerate(values))
    return list[declared | None], values


@pytest.mark.parametrize("send", [replied, passed])
def test_a_long_collection_carries_its_versions_once(send, sim_seed):
    random = Random(sim_seed)
    for _ in range(15):
        kinds = random.choices(range(7), k=random.randint(0, 2))
        is_dict = random.random() < 0.5
        old, euros = many(kinds, Euros(7), is_dict)
        both, cents = many(kinds, Cents(700), is_dict)
        new, mills = many(kinds, Mills(7000), is_dict)
        marked = echo_of(old).reply.encode(euros)
        assert marked.count(b"@ak.") == 1
        assert unmarked(marked) == msgspec.msgpack.encode(euros)
        assert msgspec.msgpack.decode(marked, type=old) == euros
        assert send(euros, old, old) == euros
        assert send(euros, old, new) == mills
        assert send(cents, both, old) == euros
        with pytest.raises((TypeError, OtherRelease), match="@downcasts"):
            send(mills, new, old)


@pytest.mark.parametrize("send", [replied, passed])
@pytest.mark.parametrize("untyped", [Any, dict, dict[str, int]])
def test_a_record_that_is_read_as_a_dict_shows_no_marks(send, untyped):
    for record in (Euros(7), Cents(700), omitting("a")(1)):
        fields = msgspec.to_builtins(record)
        assert send(record, type(record), untyped) == fields
        assert send([record] * 20, list[type(record)], list[untyped]) == [fields] * 20


@pytest.mark.parametrize("key", ["@ak.v", "@ak.vs", "@ak.down", "@ak.omit"])
def test_a_dict_keeps_a_key_that_looks_like_a_mark(key):
    declared = tuple[dict[str, Any], Euros, optional_keys("a")]
    value = ({key: [1]}, Euros(7), {})
    assert replied(value, declared, declared) == value
    assert passed(value, declared, declared) == value
    assert echo_of(dict).decode(msgspec.msgpack.encode({"value": {key: 1}})) == ({key: 1},)


def test_a_changed_record_does_not_hide_the_versions():
    old = msgspec.defstruct("Row", [("first", Euros), ("second", Euros)])
    new = msgspec.defstruct("Row", [("second", Mills)])
    assert replied([old(Euros(1), Euros(2))] * 20, list[old], list[new]) == [new(Mills(2000))] * 20
    closed = msgspec.defstruct("Row", [("second", Euros)], forbid_unknown_fields=True)
    assert replied([closed(Euros(2))] * 20, list[closed], list[new]) == [new(Mills(2000))] * 20


def test_events_with_one_name_keep_their_own_versions():
    pairs = replied([(Euros(1), Mills(2))] * 20, list[tuple[Euros, Mills]], list[tuple[Mills, Mills]])
    assert pairs == [(Mills(1000), Mills(2))] * 20


def test_a_reply_without_room_for_both_versions_fails_only_in_the_old_release():
    old = tuple[bytes, list[Euros]]
    new = tuple[bytes, list[Cents]]
    value = (bytes(997_000), [Cents(700)] * 100)
    assert replied(value, new, new) == value
    with pytest.raises(OtherRelease, match="both versions"):
        replied(value, new, old)


@pytest.mark.parametrize("extra", ["allow", "forbid"])
def test_a_model_does_not_take_a_mark_for_an_extra_field(extra):
    row = create_model("Row", __config__={"extra": extra}, a=(int, 0))
    declared = list[tuple[row, Euros, optional_keys("b")]]
    value = [(row(a=1), Euros(7), {})] * 20
    assert replied(value, declared, declared) == value


def test_an_event_that_the_old_version_cannot_express_fails_only_there():
    assert replied(Cents(750), Cents, Cents) == Cents(750)
    with pytest.raises(OtherRelease, match="Paid"):
        replied(Cents(750), Cents, Euros)


def test_a_converted_event_keeps_its_time_zone():
    class Due(Event):
        at: datetime

    class Later(Event, name="Due", version=2):
        when: datetime

    upcasts(Later, version=1)(lambda old: {"when": old["at"]})
    downcasts(Later, version=1)(lambda new: {"at": new["when"]})
    at = datetime(2026, 6, 18, 9, tzinfo=ZoneInfo("Europe/Berlin"))
    assert replied(Due(at), Due, Later).when.tzinfo is at.tzinfo
    assert replied(Later(at), Later, Due).at.tzinfo is at.tzinfo
    stored, _ = EventCodec([Due]).encode(Due(at))
    assert EventCodec([Later]).decode("Due", 1, stored).when.tzinfo is at.tzinfo


def test_an_assumed_version_is_reported_once():
    class Later(Event, version=2):
        amount: int

    upcasts(Later, version=1)(lambda old: old)
    reply = echo_of(list[Later]).reply
    with capture_logs() as logs:
        reply.decode(reply.encode([Later(7)] * 20))
        assert logs == []
        reply.decode(msgspec.msgpack.encode([Later(7)] * 20))
    assert [each["event"] for each in logs] == ["schema.version_assumed"]


def test_events_are_exchanged_with_a_node_that_knows_no_versions():
    reply = echo_of(Cents).reply
    assert reply.decode(msgspec.msgpack.encode(Cents(700))) == Cents(700)
    assert msgspec.msgpack.decode(reply.encode(Cents(700)), type=Cents) == Cents(700)


@pytest.mark.parametrize(
    ("old", "new", "is_compatible"),
    [
        (int, int | None, True),
        (list[int], tuple[int, ...], True),
        (struct("a"), model("a"), True),
        (Enum("Size", "S M"), Enum("Size", "S M L"), True),
        (Enum("Size", "S M"), Enum("Size", "M S"), False),
        (Enum("Size", {"S": "s"}), Enum("Size", {"S": "small"}), False),
        (int, float, False),
        (Euros, Any, False),
        (NamedTuple("Point", [("x", int), ("y", int)]), NamedTuple("Point", [("y", int), ("x", int)]), False),
        (None, int, False),
        (int | None, str | None, False),
        (struct("a", "b", array_like=True), struct("b", "a", array_like=True), False),
    ],
)
def test_a_type_may_only_gain_or_lose_values(old, new, is_compatible):
    found = conflicts(value_schema(old), value_schema(new)) + conflicts(value_schema(new), value_schema(old))
    assert (not found) == is_compatible


def test_an_unknown_rejection_keeps_its_code():
    rejection = Rejected.rebuild("of-another-release", {})
    assert type(rejection) is Rejected
    assert rejection.code == "of-another-release"


class Pay(BaseModel):
    cents: int


class Refund(BaseModel):
    cents: int


class Batch(BaseModel):
    orders: dict[str, list[Pay | Refund]]


class Nothing(State):
    @applies(Euros)
    def paid(self, event: Euros) -> None: ...


class Till(PersistentActor[Nothing, Euros]):
    @command
    def book(self, order: Pay | Refund | Batch) -> str:
        return repr(order)

    @command
    def pay(self, paid: Euros) -> Euros:
        self.emit(paid)
        return paid


class Anything(Model[int]):
    def initial(self):
        return 0

    def step(self, state, operation):
        return [state]


async def test_the_checkers_accept_a_reply_with_an_event(simulated_cluster):
    cluster = await simulated_cluster(Till, shards=2)
    await cluster.get(Till, "t").pay(Euros(7))
    await cluster.atomically(cluster.get(Till, "t").pay(Euros(7)))
    cluster.check(Anything())


@pytest.mark.parametrize("wrap", [lambda order: order, lambda order: Batch(orders={"a": [order]})])
async def test_a_key_tells_models_with_equal_fields_apart(actor_system, wrap):
    system = await actor_system(Till)
    book = system.get(Till, "t").book
    for call in book.options(idempotency_key="k"), lambda order: system.atomically(book(order), idempotency_key="t"):
        assert await call(wrap(Pay(cents=5))) == await call(wrap(Pay(cents=5)))
        with pytest.raises(IdempotencyKeyReused):
            await call(wrap(Refund(cents=5)))


def test_a_key_is_shared_with_releases_that_ignore_the_class_of_a_model():
    signature = echo_of(Pay | Refund)
    args = (Pay(cents=5),)
    earlier = echo_of(Pay).digest(args, EXACT)
    assert signature.is_digest_of(earlier, args)
    assert decode_outcome(encode_outcome(signature.digest(args, EXACT), b"\xc0")).digest == earlier
