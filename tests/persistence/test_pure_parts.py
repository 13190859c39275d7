"""The pure parts of an entity: the gate and signatures."""

from collections.abc import Callable
from datetime import UTC, datetime
from decimal import Decimal
from enum import Enum, IntEnum
from typing import Annotated, Any

import msgspec
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from actorkit import PersistentActor, published
from actorkit._base.ids import PersistenceId
from actorkit._base.serialization.encoding import Encoding
from actorkit._base.serialization.signatures import Signature
from actorkit.errors import HandlerFailed
from actorkit.journal.protocols import Append, NewEvent
from actorkit.journal.records import RunNote
from actorkit.persistence.activating.reconciliation import sort_answers
from actorkit.persistence.calls import NOWHERE, Call, Handler
from actorkit.persistence.declaration import entity_type_of
from actorkit.persistence.handling.output_gate import Answer
from actorkit.workflow.storage.environment import RunRow
from tests.persistence.actors import Account
from tests.persistence.reaching import Step, Steps

pytestmark = pytest.mark.thorough


# ----------------------------------------------------------------------------------------------------------------- gate


class Fate(Enum):
    """What happens to an append; one that does not follow what is stored conflicts in any case."""

    STORED = "stored, and acknowledged"
    STORED_IN_DOUBT = "stored, and nobody knows"
    LOST = "surely not stored"
    LOST_IN_DOUBT = "not stored, and nobody knows"
    REFUSED = "never stored"


class Line:
    """Answers at the gate of one entity, and what its stream has come to be."""

    def __init__(self, steps: list[tuple[int, bool, Fate]]) -> None:
        """Each step is a call: how many events it has, whether it has an append without events, and its fate."""
        self.answers: list[Answer] = []
        self.stored: list[bool | None] = []
        """By answer; ``None``: it has nothing to store."""
        self.sequence = seen = 0
        for events, has_outcome, fate in steps:
            call: Any = Call(NOWHERE, PersistenceId("account", "a"), account_handler("put"), (1, ""))
            append = None
            expected, seen = seen, seen + events
            if events or has_outcome:
                append = Append(0, 1, "account/a", expected, (NewEvent("", 0, b""),) * events, 0, b"", "k", b"")
            answer = Answer(call, None, None, seen, append, append is None)
            self.answers.append(answer)
            self.stored.append(None if append is None else self._append(answer, events, expected, fate))

    def _append(self, answer: Answer, events: int, expected: int, fate: Fate) -> bool:
        if fate is Fate.REFUSED:
            answer.lost, answer.refused = True, "too large"
        elif expected != self.sequence or fate is Fate.LOST:
            answer.lost = fate is not Fate.LOST_IN_DOUBT
        elif fate is not Fate.LOST_IN_DOUBT:
            answer.durable = fate is Fate.STORED
            self.sequence += events
            return True
        return False


def account_handler(name: str) -> Handler:
    return entity_type_of(Account).handlers[name]


@given(st.lists(st.tuples(st.integers(0, 3), st.booleans(), st.sampled_from(Fate)), max_size=12))
def test_what_is_settled_as_true_has_seen_only_what_is_stored_and_all_else_runs_again(
    steps: list[tuple[int, bool, Fate]],
) -> None:
    line = Line(steps)
    calls = [answer.call for answer in line.answers]
    refused = [bool(answer.refused) for answer in line.answers]
    true, again = sort_answers(line.answers, line.sequence)
    settled = {answer.call: answer for answer in true}
    assert [*settled, *again] == calls, "each is in one of them, in order, and what runs again comes last"
    for number, (events, _, _) in enumerate(steps):
        has_seen_only_truth = all(line.stored[n] is not False or not steps[n][0] for n in range(number))
        answer = settled.get(calls[number])
        if answer is None:
            assert not has_seen_only_truth or (events and not line.stored[number])
        elif refused[number]:
            assert isinstance(answer.error, HandlerFailed)
            assert answer.durable
        else:
            assert has_seen_only_truth
            assert not events or line.stored[number]
            assert answer.error is None
            assert answer.durable or not events
            assert answer.durable or answer.append is not None, "it is to be stored again"


@given(st.lists(st.tuples(st.integers(0, 1), st.just(True), st.sampled_from(Fate)), max_size=6))
@example([(0, True, Fate.LOST_IN_DOUBT), (1, True, Fate.STORED)])
def test_what_is_stored_again_brings_back_no_older_note_on_a_run(steps: list[tuple[int, bool, Fate]]) -> None:
    line = Line(steps)
    for number, answer in enumerate(line.answers):
        assert answer.append is not None
        row = RunRow(RunNote("running", active=True, tries=number))
        answer.append, answer.attachments = row.add_to(answer.append), (row,)
    true, _ = sort_answers(line.answers, line.sequence)
    notes = [(answer.append.run, answer.durable) for answer in true if answer.append is not None]
    assert all(note == notes[-1][0] for note, durable in notes if not durable)


def test_a_call_of_which_only_a_part_is_stored_runs_again_once() -> None:
    """Messages that came together are one call with an answer for each."""
    line = Line([(1, False, Fate.STORED), (1, False, Fate.LOST), (1, False, Fate.STORED)])
    for answer in line.answers[1:]:
        answer.call = line.answers[0].call
    true, again = sort_answers(line.answers, line.sequence)
    assert true == [line.answers[0]]
    assert again == [line.answers[0].call]


def test_an_answer_that_repeats_an_outcome_which_the_journal_refuses_runs_again() -> None:
    line = Line([(0, True, Fate.REFUSED), (0, False, Fate.STORED), (1, False, Fate.STORED)])
    first, repeated, other = (answer.call for answer in line.answers)
    first.key = repeated.key = "k"
    true, again = sort_answers(line.answers, line.sequence)
    assert [answer.call for answer in true] == [first, other]
    assert again == [repeated]


# ----------------------------------------------------------------------------------------------------------- signatures


class Color(Enum):
    RED = "red"


class Point(msgspec.Struct, frozen=True):
    x: int
    y: int = 0


class Path(msgspec.Struct, frozen=True):
    points: list[Point]


Seconds = Annotated[int, {"unit": "s"}]


class Link(msgspec.Struct, frozen=True):
    number: int
    rest: Link | None = None


class Knot(msgspec.Struct, frozen=True):
    """Only what it contains besides itself makes it changeable."""

    rest: tuple[Knot, ...] = ()
    numbers: list[int] = []


class Handlers:
    def plain(self, units: int, note: str = "", *, force: bool = False) -> str:
        return f"{units} {note} {force}"

    def other(self, units: int, note: str = "", *, force: bool = False) -> str:
        return ""

    def values(self, a: int, b: str | None = None) -> None: ...

    def to(self, point: Point) -> None: ...

    def many(
        self,
        a: int | str | None,
        b: int | str | float | None,
        c: int | str | float | None,
        d: int | bytes | float | bool | None,
    ) -> None: ...

    def price(self, amount: float) -> None: ...

    def rich(self, path: Path, color: Color, when: datetime, amounts: dict[str, Decimal]) -> None: ...

    def chain(self, link: Link) -> Link:
        return link

    def annotated(self, seconds: Seconds) -> None: ...


def signature(function: Callable[..., Any]) -> Signature:
    return Signature("Handlers", function, {})


@given(st.integers(-(2**63), 2**63 - 1), st.text(), st.booleans())
def test_however_a_call_is_written_it_is_bound_the_same(units: int, note: str, force: bool) -> None:
    plain = signature(Handlers.plain)
    bound = plain.bind((units, note), {"force": force})
    assert bound == (units, note, force)
    assert plain.bind((), {"note": note, "force": force, "units": units}) == bound
    assert plain.decode(plain.encode(bound)) == bound
    assert plain.taking_bound(Handlers.plain)(Handlers(), *bound) == f"{units} {note} {force}"
    assert plain.bind((units,), {}) == (units, "", False)


@given(st.tuples(st.integers(), st.text()), st.tuples(st.integers(), st.text()))
def test_digests_differ_exactly_where_calls_do(one: tuple[int, str], two: tuple[int, str]) -> None:
    plain = signature(Handlers.plain)
    inside = [each for each in (one, two) if -(2**63) <= each[0] < 2**63]
    digests = [plain.digest(plain.bind(each, {})) for each in inside]
    if len(digests) == 2:
        assert (digests[0] == digests[1]) == (one == two)
    for each, digest in zip(inside, digests, strict=True):
        assert signature(Handlers.other).digest(plain.bind(each, {})) != digest


@pytest.mark.parametrize("units", [2**64, 10**30, -(2**63) - 1])
def test_a_number_that_no_message_can_hold_is_told_to_the_caller(units: int) -> None:
    for args, kwargs in (((units,), {}), ((), {"units": units}), ((units, "é"), {})):
        with pytest.raises(TypeError, match=r"^Handlers\.plain: ") as raised:
            signature(Handlers.plain).bind(args, kwargs)
        assert raised.value.__cause__ is not None, "it fits the signature, and the encoder refuses it"
    assert signature(Handlers.plain).bind((2**64 - 1,), {}) == (2**64 - 1, "", False)


def test_text_that_is_no_utf_8_is_told_to_the_caller() -> None:
    with pytest.raises(TypeError, match=r"^Handlers\.plain: ") as raised:
        signature(Handlers.plain).bind((1, "\ud800"), {})
    assert isinstance(raised.value.__cause__, UnicodeEncodeError)


def test_a_record_may_hold_others_of_its_kind() -> None:
    chain = signature(Handlers.chain)
    assert chain.arguments_are_values
    assert chain.reply.is_value
    assert chain.bind((Link(1, Link(2)),), {}) == (Link(1, Link(2)),)
    assert not Encoding(Knot, "").is_value


def test_an_annotation_that_cannot_be_hashed_is_taken_as_it_is() -> None:
    assert signature(Handlers.annotated).bind((1,), {}) == (1,)


def test_bound_arguments_share_nothing_mutable_with_the_caller() -> None:
    rich = signature(Handlers.rich)
    points, amounts = [Point(1)], {"a": Decimal("1.50")}
    when = datetime(2026, 1, 1, tzinfo=UTC)
    bound = rich.bind((Path(points), Color.RED, when, amounts), {})
    points.append(Point(2))
    amounts["b"] = Decimal(2)
    assert bound == (Path([Point(1)]), Color.RED, when, {"a": Decimal("1.50")})
    assert rich.decode(rich.encode(bound)) == bound


@pytest.mark.parametrize(
    ("args", "kwargs"),
    [((), {}), ((1, "n", True), {}), ((1,), {"units": 2}), ((1,), {"unheard_of": 2}), ((1, 2), {"force": "maybe"})],
)
def test_a_call_that_does_not_fit_is_a_type_error_that_names_the_handler(args: Any, kwargs: Any) -> None:
    with pytest.raises(TypeError, match=r"Handlers\.plain"):
        signature(Handlers.plain).bind(args, kwargs)


@pytest.mark.parametrize(
    ("function", "args", "place"),
    [
        (Handlers.plain, ("1",), "units"),
        (Handlers.values, (1, 2), "b"),
        (Handlers.values, (True,), "a"),
        (Handlers.to, (Point(1, "2"),), "point.y"),
        (Handlers.to, ("here",), "point"),
    ],
)
def test_a_value_of_another_type_than_declared_is_named_to_the_caller(
    function: Callable[..., Any], args: Any, place: str
) -> None:
    with pytest.raises(TypeError) as raised:
        signature(function).bind(args, {})
    assert str(raised.value).startswith(f"Handlers.{function.__name__}: ")
    assert str(raised.value).endswith(f" in the argument `{place}`")


def test_a_value_that_stands_for_the_declared_type_becomes_one() -> None:
    class Units(IntEnum):
        THREE = 3

    assert signature(Handlers.price).bind((2,), {}) == (2.0,)
    bound = signature(Handlers.values).bind((Units.THREE,), {})
    assert bound == (3, None)
    assert type(bound[0]) is int


def test_many_alternatives_are_looked_at_more_closely_and_not_enumerated() -> None:
    many = signature(Handlers.many)
    assert many.bind((1, "a", None, b"x"), {}) == (1, "a", None, b"x")
    with pytest.raises(TypeError, match="`c`"):
        many.bind((1, "a", True, b"x"), {})


@given(st.binary(max_size=40))
@example(b"\x81\xa1x" + b"\x91" * 100_000 + b"\xc0")
def test_arbitrary_bytes_are_arguments_that_fit_or_a_type_error(junk: bytes) -> None:
    """P13: whatever comes from the wire."""
    for function in (Handlers.plain, Handlers.rich, Handlers.values):
        handler = signature(function)
        try:
            decoded = handler.decode_sent(junk, b"")
        except TypeError:
            continue
        assert handler.decode(handler.encode(decoded)) == decoded


@pytest.mark.parametrize(
    ("declared", "value"),
    [
        (int, True), (str | None, True), (tuple[int, ...], True), (Color, True), (Point, True), (frozenset[str], True),
        (list[int], False), (dict[str, int], False), (Path, False), (tuple[list[int], int], False), (Any, False),
        (bytearray, False), (set[int], False),
    ],
)  # fmt: skip
def test_only_what_is_immutable_throughout_is_a_value(declared: Any, value: bool) -> None:
    assert Encoding(declared, "").is_value is value


class _Shown(msgspec.Struct, frozen=True):
    name: str
    labels: dict[str, str]
    sizes: list[int]
    nested: dict[str, list[int]]


@pytest.mark.parametrize("empty", [True, False])
def test_what_is_published_shares_no_container_with_the_state(empty: bool) -> None:
    labels, sizes, nested = ({}, [], {}) if empty else ({"a": "b"}, [1], {"c": [2]})
    shown = _Shown("x", labels, sizes, nested)

    class Shelf(PersistentActor[Steps, Step], name="shelf"):
        @published
        def shown(self) -> _Shown | None:
            return shown

    value = Shelf.shown.value(None)
    before = msgspec.json.encode(value)
    labels["a"] = "changed"
    sizes.append(3)
    nested.setdefault("c", []).append(4)
    assert msgspec.json.encode(value) == before
    assert type(value) is _Shown
