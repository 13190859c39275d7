"""Aliases, generic bases, sentinels and deferred annotations in the declarations of a program."""

import asyncio
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, ClassVar, Literal

import msgspec
import pytest

from actorkit import (
    ActorSystem,
    Event,
    PersistentActor,
    Reply,
    Request,
    ShardedActor,
    State,
    StateActor,
    applies,
    by,
    command,
    dependency,
    inject,
    published,
    query,
    step,
    upcasts,
    workflow,
)
from actorkit._base.serialization.annotations import without_aliases
from actorkit._base.serialization.encoding import Encoding
from actorkit._base.serialization.schemas import encode_schema, incompatibilities, schema_of
from actorkit.errors import DeclarationError
from actorkit.testing import given
from tests.support.waiting import PATIENCE_S

if TYPE_CHECKING:
    from collections.abc import MutableMapping
    from re import Pattern

    from actorkit import Run, Transaction

thorough = pytest.mark.thorough
MISSING = sentinel("MISSING")

type BookEvent = Lent | Ending
type Ending = Returned | Lost
type Maybe[T] = T | None
type Many[T] = Sequence[T]
type Same[T] = T
type Positive = Annotated[int, msgspec.Meta(gt=0)]
type Json = int | list[Json]
type Tree = Maybe[Branch]
type Answer = Reply[int] | None
type Shelved = Copies
type Row[*Ts] = tuple[*Ts]
type Numbers = list[int]
type Quoted = list["Branch"]


class Lent(Event): ...


class Returned(Event): ...


class Lost(Event): ...


@dataclass
class Branch:
    children: list[Tree]


class Copies(State):
    out: int = 0

    @applies(Lent)
    def lent(self, event: Lent) -> None:
        self.out += 1

    @applies(Returned)
    def returned(self, event: Returned) -> None:
        self.out -= 1

    @applies(Lost)
    def lost(self, event: Lost) -> None:
        self.out -= 1


class Book(PersistentActor[Shelved, BookEvent]):
    _pattern: Pattern[str]
    hits: ClassVar[MutableMapping[str, int]] = {}

    @command
    def lend(self, readers: Many[str] = ("ann",)) -> Same[int]:
        self.hits[self.entity_id] = len(readers)
        self.emit(*(Lent() for _ in readers))
        return self.state.out

    @query
    def receipt(self) -> Receipt:
        return Receipt(self.state.out)

    @published(indexes=[by("out")])
    def loan(self) -> Maybe[Receipt]:
        return Receipt(self.state.out) if self.state.out else None


class Stamp(StateActor[Copies], version=2):
    @query
    def receipt(self) -> Receipt:
        return Receipt(self.state.out)


class Reviewed(Event):
    by: frozendict[str, Receipt]


class Reviews(Copies):
    @applies(Reviewed)
    def reviewed(self, event: Reviewed) -> None:
        self.out += sum(each.out for each in event.by.values())


class Novel(Book): ...


class Essay(PersistentActor[Reviews, Reviewed]):
    @command
    def review(self, by: frozendict[str, Receipt]) -> int:
        self.emit(Reviewed(by))
        return self.state.out


class Counting[S: Copies, E: Event, T](PersistentActor[S, Lent | E]):
    @command
    def lend(self, note: T) -> list[T]:
        self.emit(Lent())
        return [note] * self.state.out


class Film(Counting[Copies, Ending, Branch]): ...


class Noted(State):
    note: str | None = "none yet"
    last: Receipt | None = None


class Keeping[S: State](StateActor[S]):
    @query
    def whole(self) -> S:
        return self.state


class Card(Keeping[Same[Noted]]):
    @command
    def edit(self, note: Maybe[str] | MISSING = MISSING, *, count: Positive | MISSING = MISSING) -> str:
        if note is not MISSING:
            self.state.note = note
        return f"{self.state.note} {count}"


class Desk(ShardedActor[Same[Noted]]):
    @command
    async def sign(self, out: int | MISSING = MISSING) -> Receipt:
        self.state.last = Receipt(-1 if out is MISSING else out)
        await self.save()
        return self.state.last


class Asking[R](Request[R]): ...


@dataclass
class HowMany(Asking[int]): ...


@dependency
def pattern() -> Pattern[str]:
    return "injected"


@step
async def issue(out: int | MISSING = MISSING, *, found: Pattern[str] | None = inject(pattern)) -> Receipt:
    return Receipt(len(found) if out is MISSING else out)


@workflow
async def lending(run: Run, out: int | MISSING = MISSING) -> Many[Receipt]:
    return [await issue(out), await run.wait(Same[Receipt])]


async def lend_once(tx: Transaction, id: str) -> Answer:
    return tx.reply_of(tx.get(Book, id).lend())


@dataclass(frozen=True)
class Receipt:
    out: int


@upcasts(Stamp, version=1)
def stamp_counts(fields):
    return {"out": 7}


@pytest.mark.parametrize(
    ("written", "expected"),
    [
        (BookEvent, Lent | Returned | Lost),
        (Maybe[Maybe[int]], int | None),
        (dict[str, Many[Many[Same[int]]]], dict[str, Sequence[Sequence[int]]]),
        (Annotated[Positive, "x"], Annotated[int, msgspec.Meta(gt=0), "x"]),
        (tuple[Same[Literal["a"]], ...], tuple[Literal["a"], ...]),
        (Tree, Branch | None),
        (list[Json], list[Json]),
    ],
)
def test_an_alias_stands_for_its_value(written, expected):
    assert without_aliases(written) == expected


async def test_an_entity_names_aliases_later_classes_and_names_for_type_checkers():
    async with ActorSystem("memory://") as system:
        book = system.get(Book, "b-1")
        assert await book.lend(("ann", "bob")) == 2
        assert await book.receipt() == Receipt(2)
        view = system.view(Book.loan)
        await view.caught_up(deadline_s=PATIENCE_S)
        assert list(view.find(out=2).entries) == ["b-1"]
    assert Book.hits["b-1"] == 2


@thorough
async def test_a_subclass_and_an_event_wait_for_a_later_class_too():
    assert Novel.loan is Novel.entity_type.published["loan"]
    async with ActorSystem("memory://") as system:
        assert await system.get(Novel, "n-1").lend() == 1
        assert await system.get(Essay, "e-1").review(frozendict(ann=Receipt(3))) == 3


@thorough
def test_an_entity_that_waits_for_a_later_class_keeps_its_upcaster():
    assert Stamp.entity_type.codec.decode("actorkit.Checkpoint", 1, msgspec.msgpack.encode({})) == Copies(7)


@thorough
async def test_a_generic_base_passes_on_its_type_arguments():
    assert Counting.entity_type is None
    assert Film.entity_type.events == {Lent, Returned, Lost}
    async with ActorSystem("memory://") as system:
        tree = Branch([None, Branch([])])
        assert await system.get(Film, "f-1").lend(tree) == [tree]
        assert await system.get(Card, "c-1").whole() == Noted()


@thorough
async def test_a_sentinel_is_a_parameters_default():
    async with ActorSystem("memory://") as system:
        card = system.get(Card, "c-1")
        assert await card.edit() == "none yet MISSING"
        assert await card.edit(MISSING, count=2) == "none yet 2"
        assert await card.edit(None) == "None MISSING"
        with pytest.raises(TypeError):
            await card.edit(count=0)
        keyed = card.edit.options(idempotency_key="k")
        assert await keyed("a") == await keyed("a", count=MISSING)
        assert await system.get(Desk, "d-1").sign() == Receipt(-1)
        assert await system.get(Desk, "d-1").sign(3) == Receipt(3)


@thorough
async def test_workflows_steps_jobs_and_transactions_read_only_the_annotations_that_they_store():
    async with ActorSystem("memory://") as system:
        run = system.get(lending, "l-1")
        await run.start()
        await run.signal(Receipt(5))
        assert await asyncio.wait_for(run.result(), PATIENCE_S) == [Receipt(len("injected")), Receipt(5)]
        assert await system.get(issue.job, "j-1")() == Receipt(len("injected"))
        assert await system.transact(lend_once, "t-1", idempotency_key="k", anchor=system.get(Book, "t-1")) == 1
        assert await system.transact(lend_once, "t-1", idempotency_key="k", anchor=system.get(Book, "t-1")) == 1


@thorough
async def test_an_api_describes_and_reads_them():

    from actorkit.http import Allow, Api  # noqa: PLC0415
    from tests.http.servers import client_of, with_aiohttp  # noqa: PLC0415

    async with ActorSystem("memory://") as system:
        entities = {Card: [Card.edit], Book: [Book.lend, Book.loan]}
        api = Api(system, entities=entities, workflows=[lending], authorize=lambda call: Allow("ann"))
        body = api.openapi()["paths"]["/card/{id}/edit"]["post"]["requestBody"]["content"]["application/json"]["schema"]
        assert not body.get("required")
        assert body["properties"]["count"] == {"type": "integer", "exclusiveMinimum": 0}
        async with with_aiohttp(api) as base, client_of(base) as http:
            assert (await http.post("/card/c-1/edit", json={})).json() == "none yet MISSING"
            assert (await http.post("/card/c-1/edit", json={"note": None, "count": 1})).json() == "None 1"
            assert (await http.post("/card/c-1/edit", json={"count": 0})).status_code == 400


@thorough
def test_the_testing_kit_takes_them():
    given(Book, Lent()).when(lambda book: book.receipt()).replies(Receipt(1))
    given(Film).when(lambda film: film.lend(Branch([]))).emits(Lent())


@thorough
def test_a_request_has_a_generic_base():
    from actorkit.workflow.function.asking import _request_type  # noqa: PLC0415

    assert _request_type(HowMany).reply_type is int


@thorough
def test_a_projection_handles_a_union_or_an_alias():
    from actorkit.projection import Cause, Table, key, on  # noqa: PLC0415

    type Why = Cause

    class Loans(Table):
        book: str = key()
        out: Maybe[int] = None

        @on(Lent | Returned)
        def moved(self, event: BookEvent, cause: Why) -> None: ...

        @on(Same[Lost])
        def lost(self, event: Pattern[str]) -> None: ...

    assert Loans.handlers.keys() >= {Lent, Returned, Lost}
    with pytest.raises(DeclarationError, match="annotated as"):

        class Wrong(Table):
            book: str = key()

            @on(Lent)
            def lent(self, event: Ending) -> None: ...


@thorough
def test_pydantic_models_stand_behind_aliases():
    import pydantic  # noqa: PLC0415

    class Pay(pydantic.BaseModel):
        cents: int

    class Refund(pydantic.BaseModel):
        cents: int

    type OrRefund[T] = T | Refund
    type Payment = Pay | Refund

    class Document(pydantic.BaseModel):
        body: Json

    for declared in (list[OrRefund[Pay]], list[Maybe[Payment]], list[Same[Pay] | Same[Refund]]):
        values = [Pay(cents=1), Refund(cents=1)]
        assert Encoding(declared, "").store(values)[1] == values
    assert Encoding(Document, "").store(Document(body=[1, [2]]))[1].body == [1, [2]]

    def schema(field):
        offer = pydantic.create_model("Offer", **{field: (int, 0)})
        type Offers = deque[offer]
        return schema_of(msgspec.defstruct("Made", [("book", pydantic.create_model("Book", offers=(Offers, ...)))]))

    assert incompatibilities(schema("amount"), encode_schema(schema("cents")))


@thorough
@pytest.mark.parametrize(("declared", "advice"), [(Json, "Put a record"), (list[int | MISSING], "msgspec.UNSET")])
def test_what_cannot_be_stored_is_refused_with_advice(declared, advice):
    with pytest.raises(DeclarationError, match=advice):
        Encoding(declared, "")


def test_a_stored_type_that_only_type_checkers_import_is_refused_at_once():
    with pytest.raises(DeclarationError, match="TYPE_CHECKING"):

        @step
        async def find(pattern: Pattern[str]) -> None: ...


def test_an_alias_spreads_its_arguments_and_stands_for_the_values_of_a_defaultdict():
    assert without_aliases(Row[int, str]) == tuple[int, str]
    encoding = Encoding(defaultdict[str, Numbers], "", is_state=True)
    assert encoding.decode(b"\x80")["new"] == []


def test_quotes_in_an_alias_are_refused_with_advice():
    with pytest.raises(DeclarationError, match="remove the quotes"):
        Encoding(Quoted, "")


def test_applies_takes_an_alias_of_one_event_and_explains_a_union():
    assert applies(Same[Lent])(lambda state, event: None).applies_event is Lent
    with pytest.raises(DeclarationError, match="has a union"):
        applies(Ending)(lambda state, event: None)


@thorough
def test_a_sentinel_stands_beside_a_model_and_self_names_a_type_for_type_checkers():
    pydantic = pytest.importorskip("pydantic")

    class Address(pydantic.BaseModel):
        town: str

    class Nothing(State): ...

    class Reader(StateActor[Nothing]):
        @command
        def move(self: Pattern, address: Address | MISSING = MISSING) -> str:
            return repr(address)

    signature = Reader.entity_type.handlers["move"].signature
    move = signature.taking_bound(lambda address: address)
    for passed, expected in [((), MISSING), ((Address(town="Ulm"),), Address(town="Ulm"))]:
        assert move(*signature.decode(signature.encode_sent(signature.bind(passed, {})))) == expected


def shelf(container, field):
    line = msgspec.defstruct("Line", [(field, int, 0)])
    return schema_of(msgspec.defstruct("Shelf", [("lines", container(line))]))


@pytest.mark.parametrize(
    "container",
    [
        lambda line: deque[line],
        lambda line: Maybe[deque[line]],
        lambda line: dict[str, deque[line]],
        lambda line: OrderedDict[str, line],
        lambda line: defaultdict[str, deque[line]],
        lambda line: Counter[line],
    ],
)
def test_a_renamed_field_inside_a_container_of_a_state_is_incompatible(container):
    stored = encode_schema(shelf(container, "cents"))
    assert incompatibilities(shelf(container, "cents"), stored) == []
    assert "lines.amount" in [each.field for each in incompatibilities(shelf(container, "amount"), stored)]


@dataclass
class Thread[T]:
    value: T
    replies: deque[Thread[T]]


def test_a_container_may_hold_its_own_record_and_a_counter_may_become_a_defaultdict():
    def schema(declared):
        return schema_of(msgspec.defstruct("Forum", [("value", declared)]))

    assert incompatibilities(schema(Thread[int]), encode_schema(schema(Thread[int]))) == []
    assert incompatibilities(schema(Thread[int]), encode_schema(schema(Thread[str]))) != []
    assert incompatibilities(schema(defaultdict[str, int]), encode_schema(schema(Counter[str]))) == []
