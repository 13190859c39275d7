"""What is stored and sent comes back as it was meant, or is refused; and equal calls are equal (P16).

Types and values are made up by Hypothesis: nobody has listed them.
"""

import os
import subprocess
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Collection, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum, IntEnum, StrEnum
from math import nan
from typing import Any, NamedTuple, cast
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pytest
from hypothesis import assume, example, given
from hypothesis import strategies as st

from actorkit._base.serialization.encoding import Encoding
from actorkit._base.serialization.signatures import Signature
from actorkit._base.serialization.values import canonical, find_alteration
from actorkit.errors import DeclarationError

BERLIN = ZoneInfo("Europe/Berlin")


class Color(Enum):
    RED = "red"
    BLUE = "blue"


class Size(IntEnum):
    SMALL = 1
    LARGE = 2


class Region(StrEnum):
    EU = "eu"


class Payment(msgspec.Struct, frozen=True):
    cents: int


class CardPayment(Payment, frozen=True):
    card: str


@dataclass(frozen=True)
class Guest:
    name: str
    birthday: date | None = None


class Seat(NamedTuple):
    row: int
    number: int


def same(value: Any, other: Any) -> bool:
    """True if nobody can tell one from the other."""
    return value is other or (type(value) is type(other) and value == other and find_alteration(value, other) is None)


# ----------------------------------------------------------------------------------------------- types and their values

OFFSETS = st.integers(-14 * 60, 14 * 60).map(lambda minutes: timezone(timedelta(minutes=minutes)))
ATOMS: list[tuple[Any, st.SearchStrategy[Any]]] = [
    (int, st.integers(-(2**63), 2**64 - 1)),
    (str, st.text()),
    (bool, st.booleans()),
    (bytes, st.binary()),
    (float, st.floats()),
    (None, st.none()),
    (Decimal, st.decimals(allow_nan=False)),
    (UUID, st.uuids()),
    (date, st.dates()),
    (time, st.times()),
    (timedelta, st.timedeltas(timedelta(days=-9999), timedelta(days=9999))),
    (datetime, st.datetimes(timezones=st.one_of(st.none(), st.just(UTC), OFFSETS, st.just(BERLIN)))),
    (Color, st.sampled_from(Color)),
    (Size, st.sampled_from(Size)),
    (Payment, st.builds(Payment, st.integers(0, 1000))),
    (Guest, st.builds(Guest, st.text(), st.none() | st.dates())),
    (Seat, st.builds(Seat, st.integers(0, 9), st.integers(0, 9))),
]
HASHABLE = [atom for atom in ATOMS if atom[0] is not float]


def records(fields: Sequence[tuple[Any, st.SearchStrategy[Any]]]) -> tuple[Any, st.SearchStrategy[Any]]:
    names = [f"f{number}" for number in range(len(fields))]
    struct = msgspec.defstruct("Made", [(name, declared) for name, (declared, _) in zip(names, fields, strict=True)])
    return struct, st.builds(struct, *(values for _, values in fields))


def dataclasses_of(fields: Sequence[tuple[Any, st.SearchStrategy[Any]]]) -> tuple[Any, st.SearchStrategy[Any]]:
    made = make_dataclass("MadeData", [(f"f{number}", declared) for number, (declared, _) in enumerate(fields)])
    return made, st.builds(made, *(values for _, values in fields))


def wider(inner: st.SearchStrategy[tuple[Any, Any]]) -> st.SearchStrategy[tuple[Any, Any]]:
    keys = st.sampled_from(HASHABLE)
    return st.one_of(
        inner.map(lambda one: (list[one[0]], st.lists(one[1], max_size=3))),  # type: ignore[name-defined]
        inner.map(lambda one: (tuple[one[0], ...], st.lists(one[1], max_size=3).map(tuple))),  # type: ignore[name-defined]
        inner.map(lambda one: (one[0] | None if one[0] is not None else None, one[1] | st.none())),
        keys.map(lambda one: (set[one[0]], st.sets(one[1], max_size=3))),  # type: ignore[name-defined]
        keys.map(lambda one: (frozenset[one[0]], st.frozensets(one[1], max_size=3))),  # type: ignore[name-defined]
        st.tuples(keys, inner).map(
            lambda two: (dict[two[0][0], two[1][0]], st.dictionaries(two[0][1], two[1][1], max_size=3))  # type: ignore[name-defined]
        ),
        st.lists(inner, min_size=1, max_size=3).map(records),
        st.lists(inner, min_size=1, max_size=3).map(dataclasses_of),
    )


TYPES = st.recursive(st.sampled_from(ATOMS), wider, max_leaves=5)


@st.composite
def typed_values(draw: Callable[..., Any]) -> tuple[Any, Any]:
    declared, values = draw(TYPES)
    return declared, draw(values)


@pytest.mark.thorough
@pytest.mark.verifies("P16")
@given(typed=typed_values())
@example(typed=(datetime, datetime(2026, 6, 18, 0, 30, tzinfo=BERLIN)))
@example(typed=(list[datetime], [datetime(2026, 10, 25, 2, 30, tzinfo=BERLIN, fold=1)]))
@example(typed=(list[float], [nan]))
def test_a_value_comes_back_as_it_was_or_is_refused(typed: tuple[Any, Any]) -> None:
    declared, value = typed
    encoding = Encoding(declared, "it cannot be stored")
    try:
        data, kept = encoding.store(value)
    except TypeError as error:
        refusal = str(error)
    else:
        refusal = ""
    if refusal:
        assert "read back" in refusal
        return
    assert find_alteration(value, kept) is None
    assert msgspec.msgpack.encode(canonical(value)) == msgspec.msgpack.encode(canonical(kept))
    again = encoding.decode(data)
    assert find_alteration(kept, again) is None
    assert same(encoding.keep(kept)[1], kept) or "nan" in repr(kept)  # which equals nothing, itself included
    assert find_alteration(kept, encoding.decode(encoding.encode(kept))) is None


class Named(msgspec.Struct):
    """Nothing but a text: where programs are not checked, anything may be given as one."""

    name: str


REFUSED: list[tuple[Any, Any, str]] = [
    (Payment, CardPayment(500, "4111"), "CardPayment"),
    (list[Payment], [Payment(1), CardPayment(500, "4111")], "CardPayment"),
    (dict[str, int], defaultdict(int, a=1), "defaultdict"),
    (dict[str, int], OrderedDict(a=1), "OrderedDict"),
    (dict[str, int], Counter("a"), "Counter"),
    (list[int], (1, 2), r"\(1, 2\)"),
    (Sequence[int], (1, 2), r"\(1, 2\)"),
    (dict[str, Any], {"a": (1, 2)}, r"\(1, 2\)"),
    (dict[str, Any], {"price": Decimal("1.5")}, "Decimal"),
    (Any, Payment(5), "Payment"),
    (float, 2**53 + 1, "9007199254740993"),
    (int, 2**64, "18446744073709551616"),
    (str, "\ud800", "ud800"),
    (Color, "red", "'red'"),
    (Decimal, "1.5", "'1.5'"),
    (datetime, datetime(1850, 1, 1, tzinfo=BERLIN), "1850"),
    (datetime, datetime(2026, 10, 25, 2, 30, fold=1), "fold=1"),  # noqa: DTZ001
    (tuple[int, int], Seat(1, 2), "Seat"),
    (list[int], deque([1]), "deque"),
    (str, UUID(int=7), "UUID"),
    (Named, Named(cast("str", date(2026, 1, 1))), "datetime.date"),
    (Named, Named(cast("str", Color.RED)), "RED"),
]


@pytest.mark.verifies("P16")
@pytest.mark.parametrize(("declared", "value", "named"), REFUSED)
def test_what_would_be_another_value_is_refused_by_name(declared: Any, value: Any, named: str) -> None:
    encoding = Encoding(declared, "it cannot be stored")
    for refuse in (encoding.store, encoding.keep):
        with pytest.raises(TypeError, match=named) as raised:
            refuse(value, "seats")
        assert str(raised.value).startswith(("seats", "a key of seats"))


@pytest.mark.verifies("P16")
@pytest.mark.parametrize("length", [1, 10])
@pytest.mark.parametrize(("declared", "value", "named"), REFUSED)
def test_an_alteration_is_found_in_short_and_long_fields(declared: Any, value: Any, named: str, length: int) -> None:
    holder = msgspec.defstruct("Holder", [("held", dict[str, list[declared]])])
    with pytest.raises(TypeError, match=named):
        Encoding(holder, "").store(holder({"key": [value] * length}))


@pytest.mark.parametrize(
    ("declared", "value", "kept"),
    [
        (float, 5, 5.0),
        (int, Size.LARGE, 2),
        (str, Region.EU, "eu"),
        (bytes, bytearray(b"a"), b"a"),
    ],
)
def test_what_equals_a_value_of_the_declared_type_becomes_it(declared: Any, value: Any, kept: Any) -> None:
    assert Encoding(declared, "").store(value)[1] == kept
    assert type(Encoding(declared, "").keep(value)[1]) is type(kept)


def test_a_large_state_is_compared_in_a_moment_and_the_one_difference_found() -> None:
    meant = {number: [Payment(number)] for number in range(20_000)}
    kept = {number: [Payment(number)] for number in range(20_000)}
    assert find_alteration(meant, kept) is None
    kept[17_000] = [Payment(1)]
    assert find_alteration(meant, kept, "paid") == "paid[...][...].cents is 17000, but would be read back as 1"


# ------------------------------------------------------------------------------------------------------- equal calls


def signature(handler: Callable[..., Any]) -> Signature:
    return Signature("Shop", handler, {})


class First:
    def take(self, seats: set[str], prices: dict[str, Decimal], guest: Guest) -> None: ...

    def pay(self, cents: int) -> None: ...


@dataclass(frozen=True)
class LaterGuest:
    name: str
    email: str = ""
    birthday: date | None = None
    tags: list[str] = field(default_factory=list[str])


class Card(msgspec.Struct, tag=True):
    cents: int


class Cash(msgspec.Struct, tag=True):
    cents: int


class LaterSeat(NamedTuple):
    row: int
    number: int
    balcony: bool = False


def test_records_of_a_union_with_equal_fields_are_other_arguments() -> None:
    def pay(self: Any, how: Card | Cash) -> None: ...

    handler = signature(pay)
    assert handler.digest(handler.bind((Card(5),), {})) == handler.digest(handler.bind((Card(5),), {}))
    assert handler.digest(handler.bind((Card(5),), {})) != handler.digest(handler.bind((Cash(5),), {}))


def test_a_named_tuple_with_a_field_more_is_equal_where_that_has_its_default() -> None:
    assert canonical(Seat(1, 2)) == canonical(LaterSeat(1, 2)) != canonical(LaterSeat(1, 2, balcony=True))


class Next:
    """The next release: more parameters, in another order, and records with more fields."""

    def take(
        self,
        guest: LaterGuest,
        seats: frozenset[str],
        prices: dict[str, Decimal],
        notes: list[str] = [],  # noqa: B006
    ) -> None: ...

    def pay(self, note: str = "", cents: int = 0) -> None: ...


NAMES = st.sets(st.text(), max_size=5)
PRICES = st.dictionaries(st.text(), st.decimals(allow_nan=False, allow_infinity=False), max_size=5)


@pytest.mark.thorough
@pytest.mark.verifies("P16")
@given(seats=NAMES, prices=PRICES, name=st.text(), more=st.randoms())
def test_equal_calls_are_equal_whatever_the_order_the_zeros_and_the_release(
    seats: set[str], prices: dict[str, Decimal], name: str, more: Any
) -> None:
    now, later = signature(First.take), signature(Next.take)
    digest = now.digest(now.bind((seats, prices, Guest(name)), {}))
    shuffled = list(prices.items())
    more.shuffle(shuffled)
    wider = {key: value.normalize() if len(value.as_tuple().digits) < 20 else value for key, value in shuffled}
    assert now.digest(now.bind((set(more.sample(sorted(seats), len(seats))), wider, Guest(name)), {})) == digest
    assert later.digest(later.bind((LaterGuest(name), frozenset(seats), prices), {})) == digest
    assert later.digest(later.bind((LaterGuest(name, "a@b"), frozenset(seats), prices), {})) != digest


@pytest.mark.thorough
@given(one=typed_values(), other=st.data())
def test_other_arguments_are_another_call(one: tuple[Any, Any], other: Any) -> None:
    declared, value = one

    def handle(self: Any, value: Any) -> None: ...

    handle.__annotations__["value"] = declared
    handler = signature(handle)
    try:
        bound = handler.bind((value,), {})
    except TypeError:
        return
    assume(same(bound[0], bound[0]))
    assert handler.digest(handler.bind((value,), {})) == handler.digest(bound)
    if isinstance(value, int | str | bytes | date | UUID):
        another = other.draw(
            next(values for atom, values in ATOMS if atom is declared) if declared in dict(ATOMS) else st.none()
        )
        if type(another) is type(value):
            assert (handler.digest(handler.bind((another,), {})) == handler.digest(bound)) == same(value, another)


def test_a_parameter_that_takes_any_collection_takes_tuples_and_has_them_as_defaults() -> None:
    def order(
        self: Any, tags: Sequence[str] = (), more: Collection[int] | None = None, kinds: AbstractSet[str] = frozenset()
    ) -> None: ...

    handler = signature(order)
    assert handler.bind((), {}) == ([], None, set())
    assert handler.bind((("a",),), {"more": frozenset({1}), "kinds": frozenset("b")}) == (["a"], [1], {"b"})
    assert handler.bind((["a"], [1], {"b"}), {}) == (["a"], [1], {"b"})


def sent(by: Signature, to: Signature, *args: Any, **kwargs: Any) -> tuple[Any, ...]:
    """The arguments that one release gets from another."""
    bound = by.bind(args, kwargs)
    return to.decode_sent(by.encode(bound), by.digest(bound) if by.has_optional_parts else b"")


def test_a_call_without_what_is_new_fits_the_release_before() -> None:
    now, later = signature(First.pay), signature(Next.pay)
    assert sent(later, now, cents=5) == (5,)
    assert sent(now, later, 5) == ("", 5)
    with pytest.raises(TypeError, match="note"):
        sent(later, now, "a note", 5)


def test_an_argument_stays_what_it_was_though_the_next_release_has_another_default() -> None:
    def pay(self: Any, cents: Decimal, currency: str = "EUR", by: Guest = Guest("")) -> None: ...

    now = signature(pay)

    def pay(self: Any, cents: Decimal = Decimal("1.0"), currency: str = "USD", by: Guest = Guest("x")) -> None:  # type: ignore[no-redef]
        ...

    later = signature(pay)
    for one, other in ((now, later), (later, now)):
        for currency in ("EUR", "USD"):
            for guest in (Guest(""), Guest("x")):
                assert str(sent(one, other, Decimal("1.00"), currency, guest)) == str(
                    (Decimal("1.00"), currency, guest)
                )
    assert later.digest(later.bind((Decimal("1.00"),), {})) == later.digest(later.bind((), {}))


class Earlier:
    def welcome(self, guest: Guest) -> None: ...


class Later:
    def welcome(self, guest: LaterGuest, note: str = "") -> None: ...


@pytest.mark.verifies("P16")
def test_a_call_with_records_is_taken_by_the_release_before_unless_something_would_be_lost() -> None:
    now, later = signature(Earlier.welcome), signature(Later.welcome)
    assert sent(later, now, LaterGuest("Ann")) == (Guest("Ann"),)
    with pytest.raises(TypeError, match=r"another release|unknown field"):
        sent(later, now, LaterGuest("Ann", "a@b"))
    with pytest.raises(TypeError, match="unknown field `note`"):
        sent(later, now, LaterGuest("Ann"), "late")


def test_a_default_is_nobodys_own() -> None:
    later = signature(Next.take)
    _, _, _, notes = later.bind((LaterGuest("a"), frozenset[str](), {}), {})
    notes.append("mine")
    assert later.bind((LaterGuest("a"), frozenset[str](), {}), {})[3] == []


_DIGEST = """
from tests.base.serialization.test_values import First, Guest, signature
take = signature(First.take)
print(take.digest(take.bind(({"a", "b", "c", "d"}, {}, Guest("x")), {})).hex())
"""


@pytest.mark.verifies("P16")
@pytest.mark.slow
def test_equal_calls_are_equal_in_every_process() -> None:
    digests = {
        subprocess.run(
            [sys.executable, "-c", _DIGEST],
            env={**os.environ, "PYTHONHASHSEED": seed},
            capture_output=True,
            text=True,
            check=True,
        ).stdout
        for seed in ("0", "1", "2")
    }
    assert len(digests) == 1


# ----------------------------------------------------------------------------------------------- refused when declared


class Shared(msgspec.Struct):
    by_day: dict[str, int] = msgspec.field(default_factory=lambda: _ONE_FOR_ALL)


class Defaulted(msgspec.Struct):
    by_day: dict[str, int] = defaultdict(int)


_ONE_FOR_ALL: dict[str, int] = {}


@dataclass(eq=False)
class Money:
    cents: int = 0


class Rich(msgspec.Struct):
    money: Money = Money()


class Plain(msgspec.Struct):
    by_day: dict[str, int] = {}
    guest: Guest = Guest("nobody")
    seats: tuple[int, ...] = (1, 2)
    size: Size = Size.SMALL


@pytest.mark.parametrize("declared", [Shared, Defaulted, Rich, list[Defaulted], Defaulted | None])
def test_a_default_that_all_instances_would_share_is_refused(declared: Any) -> None:
    with pytest.raises(DeclarationError, match=r"'(by_day|money)'.*default_factory"):
        Encoding(declared, "it cannot be stored")
    Encoding(Plain, "it cannot be stored")


def test_a_field_of_structs_in_a_dataclass_is_refused() -> None:
    @dataclass
    class Order:
        tags: list[str] = msgspec.field(default_factory=list)  # noqa: RUF009 - that is the mistake

    with pytest.raises(DeclarationError, match=r"Order\.tags .*dataclasses\.field, .*msgspec\.Struct"):
        Encoding(Order, "it cannot be stored")


def test_a_pydantic_1_model_is_refused_with_the_way_out() -> None:
    from pydantic import v1  # noqa: PLC0415

    class Order(v1.BaseModel):
        buyer: str

    with pytest.raises(DeclarationError, match=r"Order .*Pydantic 1"):
        Encoding(Order, "it cannot be stored")


@pytest.mark.parametrize("ids", [("a", 1), ("a", None), ("a", Color.RED), ("\ud800",), ("x" * 600_000,) * 2])
def test_a_tuple_of_ids_is_checked_like_any_other_argument(ids):
    def take(self, ids: tuple[str, ...]) -> None: ...

    signature = Signature("Hotel", take, {})
    assert signature.bind((("a", "é"),), {}) == (("a", "é"),)
    with pytest.raises(TypeError):
        signature.bind((ids,), {})
