"""Records are stored, and then their classes are edited. No stored value changes in silence."""

import random
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, replace
from datetime import UTC, date, datetime
from itertools import count
from typing import Any, Literal
from uuid import UUID, uuid4

import msgspec
import pytest
from structlog.testing import capture_logs

from actorkit import ActorSystem, Event, PersistentActor, State, StateActor, added, applies, command, field, query
from actorkit._base.serialization.renames import possible_renames
from actorkit._base.serialization.schemas import encode_schema, schema_of
from actorkit.errors import EventMismatch
from actorkit.persistence.checks import known_schemas
from actorkit.persistence.checks.releases import Releases


@dataclass(frozen=True)
class Spec:
    name: str
    type: Any = str
    kind: str = "added"
    default: int = 0
    stored_as: str | None = None
    unrelated_to: tuple[str, ...] = ()
    identity: int = 0
    """Stays the same when the field is renamed."""

    def declared(self):
        if self.kind == "added":
            return added(default=self.type(self.default), name=self.stored_as, unrelated_to=self.unrelated_to)
        if self.kind == "default":
            return field(default=self.type(self.default), name=self.stored_as)
        return field(name=self.stored_as)


def record_of(base, fields):
    namespace = {name: default for name, _, default in fields}
    namespace["__annotations__"] = {name: declared for name, declared, _ in fields}
    return type(base)("Paid", (base,), namespace, kw_only=True)


def entity_of(specs, place="event"):
    """Return an entity class that stores one record with these fields."""
    fields = [(each.name, each.type, each.declared()) for each in specs]
    if "nested" in place:
        fields = [("parts", list[record_of(msgspec.Struct, fields)], field(default_factory=list))]

    def built(values):
        stored = {each.stored_as or each.name: values[each.name] for each in specs}
        if "nested" in place:
            stored = {"parts": [stored]}
        return msgspec.convert(stored, record)

    def values_in(stored):
        return msgspec.structs.asdict(getattr(stored, "parts", [stored])[0])

    if "state" in place:
        record = record_of(State, fields)

        class Latest(StateActor[record], name="Invoice"):
            @command
            def put(self, values: dict[str, Any]) -> None:
                for name, value in msgspec.structs.asdict(built(values)).items():
                    setattr(self.state, name, value)

            @query
            def read(self) -> dict[str, Any]:
                return values_in(self.state)

        return Latest

    record = record_of(Event, fields)

    class Last(State):
        values: dict[str, Any] = field(default_factory=dict)

        @applies(record)
        def paid(self, event) -> None:
            self.values = values_in(event)

    class Invoice(PersistentActor[Last, record]):
        @command
        def put(self, values: dict[str, Any]) -> None:
            self.emit(built(values))

        @query
        def read(self) -> dict[str, Any]:
            return self.state.values

    return Invoice


@pytest.fixture
def url(tmp_path):
    return f"sqlite:///{tmp_path}/journal.db"


@contextmanager
def before_the_check(monkeypatch):
    """Start programs as release 0.6.0 does."""
    with monkeypatch.context() as patch:
        patch.setattr(known_schemas, "possible_renames", lambda *_: ())
        patch.setattr(Releases, "missing_entry", lambda _, prefix: prefix)
        yield


async def deploy(url, *specs, writes=True):
    """Run a release, and return the number of its warnings of a rename."""
    cls = entity_of(specs)
    with capture_logs() as logs:
        async with ActorSystem(url, shards=1, entities=[cls]) as system:
            if writes:
                await system.get(cls, "a").put({each.name: each.type(7) for each in specs})
    return sum(each["event"] == "schema.possible_rename" for each in logs)


async def start(url, *fields, writes=False):
    """Start a release whose event has these fields. With ``writes``, store an event with their defaults."""
    event = record_of(Event, fields)

    class Nothing(State):
        @applies(event)
        def paid(self, event) -> None: ...

    class Invoice(PersistentActor[Nothing, event]):
        @command
        def pay(self) -> None:
            self.emit(event())

    async with ActorSystem(url, shards=1, entities=[Invoice]) as system:
        if writes:
            await system.get(Invoice, "a").pay()


@pytest.mark.verifies("P16")
async def test_a_changed_default_does_not_start_while_stored_events_rely_on_it(url):
    await deploy(url, Spec("note"))
    await deploy(url, Spec("note"), Spec("ccy"))
    for _ in range(2):
        with pytest.raises(EventMismatch, match="'ccy': its default has changed"):
            await deploy(url, Spec("note"), Spec("ccy", default=1))
    await deploy(url, Spec("note", default=5), Spec("ccy"))
    await deploy(url, Spec("note"))


@pytest.mark.thorough
async def test_a_default_that_comes_into_use_after_its_release_has_started_is_kept_too(url):
    await deploy(url, writes=False)
    await deploy(url, Spec("ccy"))
    await deploy(url)
    await deploy(url, Spec("ccy"))
    with pytest.raises(EventMismatch, match="'ccy'"):
        await deploy(url, Spec("ccy", default=1))


@pytest.mark.thorough
async def test_a_default_may_be_widened_and_its_record_may_gain_a_field(url):
    def price(cents, *more):
        record = record_of(msgspec.Struct, [("cents", int, field(default=cents)), *more])
        return "price", record, added(default_factory=record)

    await deploy(url)
    await start(url, ("tip", int, added(default=0)), price(1))
    await start(url, ("tip", float, added(default=0.0)), price(1, ("note", str, added(default=""))))
    with pytest.raises(EventMismatch, match=r"'price\.cents'"):
        await start(url, price(2))


@pytest.mark.thorough
@pytest.mark.parametrize("is_list", [True, False])
async def test_the_records_in_a_default_collection_may_gain_a_field(url, is_list):
    def prices(count, *more):
        record = record_of(msgspec.Struct, [("cents", int, field(default=1)), *more])
        if is_list:
            return "prices", list[record], added(default_factory=lambda: [record()] * count)
        return "prices", dict[str, record], added(default_factory=lambda: dict.fromkeys("ab"[:count], record()))

    await deploy(url)
    await start(url, prices(1))
    await start(url, prices(1, ("note", str, added(default=""))))
    with pytest.raises(EventMismatch, match="'prices': its default has changed"):
        await start(url, prices(2))


@pytest.mark.thorough
async def test_the_members_of_a_union_may_add_one_field_with_different_defaults(url):
    def payment(*fees):
        members = []
        for name, fee in zip(["Card", "Bank"], fees, strict=True):
            fields = [] if fee is None else [("fee", int, added(default=fee))]
            members.append(msgspec.defstruct(name, fields, tag=True))
        return "how", members[0] | members[1] | None, field(default=None)

    await start(url, payment(None, None), writes=True)
    await start(url, payment(1, None))
    await start(url, payment(1, 2))
    with pytest.raises(EventMismatch, match=r"'how\(Card\)\.fee': its default has changed"):
        await start(url, payment(2, 2))


def this_year():
    return datetime.now(UTC).year


@pytest.mark.parametrize(("declared", "factory"), [(UUID, uuid4), (date, date.today), (int, this_year)])
async def test_a_new_field_whose_default_differs_each_time_does_not_start(url, declared, factory):
    await deploy(url)
    with pytest.raises(EventMismatch, match="'new': its default differs"):
        await start(url, ("new", declared, added(default_factory=factory)))


class Stamp(msgspec.Struct, frozen=True):
    day: date = field(default_factory=date.today)


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("constant", "factory"), [(UUID(int=0), uuid4), (date(2020, 1, 1), date.today), (Stamp(date(2020, 1, 1)), Stamp)]
)
async def test_a_constant_default_may_not_begin_to_vary(url, constant, factory):
    await deploy(url)
    await start(url, ("new", type(constant), added(default=constant)))
    with pytest.raises(EventMismatch, match="'new': its default differs"):
        await start(url, ("new", type(constant), added(default_factory=factory)))
    await start(url, ("new", type(constant), added(default=constant)))


def first_year():
    return min(this_year(), 2020)


def today():
    return date(2020, 1, 1)


@pytest.mark.thorough
@pytest.mark.parametrize(("declared", "factory"), [(int, first_year), (date, today), (set[str], lambda: {*"abc"})])
async def test_a_default_that_only_looks_as_if_it_varied_starts(url, declared, factory):
    await deploy(url)
    await start(url, ("new", declared, added(default_factory=factory)))
    with pytest.raises(EventMismatch, match="'new': its default has changed"):
        await start(url, ("new", declared, added(default=None)))


@pytest.mark.verifies("P16")
async def test_a_renamed_added_field_keeps_its_values_or_the_start_fails(url):
    await deploy(url, Spec("ccy"))
    for _ in range(2):
        with pytest.raises(EventMismatch, match=r"(?s)'currency'.*name='ccy'.*unrelated_to='ccy'"):
            await deploy(url, Spec("currency"))
    cls = entity_of([Spec("currency", stored_as="ccy")])
    async with ActorSystem(url, shards=1, entities=[cls]) as system:
        assert await system.get(cls, "a").read() == {"currency": "7"}


@pytest.mark.thorough
class TestDeploys:
    async def test_an_unrelated_field_can_be_rolled_out_and_back(self, url):
        note = Spec("note", unrelated_to=("ccy",))
        await deploy(url, Spec("ccy"))
        assert await deploy(url, note) == 0
        assert await deploy(url, Spec("ccy")) == 1
        assert await deploy(url, note, Spec("payer")) == 0

    async def test_a_field_that_only_a_canary_has_stored_is_protected(self, url):
        for specs in ([], [Spec("ccy")], []):
            await deploy(url, *specs)
        with pytest.raises(EventMismatch):
            await deploy(url, Spec("currency"))

    async def test_a_field_may_be_added_after_another_was_removed(self, url):
        await deploy(url, Spec("ccy"))
        assert await deploy(url) == 0
        assert await deploy(url, Spec("note")) == 1
        assert await deploy(url, Spec("note")) == 0

    async def test_the_removal_counts_although_no_event_was_stored_with_it(self, url):
        await deploy(url, Spec("ccy"))
        await deploy(url, writes=False)
        assert await deploy(url, Spec("note")) == 1

    async def test_another_release_in_between_excuses_no_rename(self, url, monkeypatch):
        with before_the_check(monkeypatch):
            await deploy(url, Spec("ccy"))
            await deploy(url, Spec("ccy"), Spec("count", int), writes=False)
        await deploy(url, Spec("ccy"), Spec("count", int), writes=False)
        with pytest.raises(EventMismatch):
            await deploy(url, Spec("currency"))

    async def test_an_earlier_rename_starts_if_the_upgrade_changes_more(self, url, monkeypatch):
        with before_the_check(monkeypatch):
            await deploy(url, Spec("ccy"))
            await deploy(url, Spec("currency"), writes=False)
        for other in ("count", "size"):
            assert await deploy(url, Spec("currency"), Spec(other, int), writes=False) == 1

    async def test_a_change_in_the_upgrade_itself_gets_a_warning(self, url, monkeypatch):
        with before_the_check(monkeypatch):
            await deploy(url, Spec("note"))
        for _node in range(2):
            assert await deploy(url, Spec("channel")) == 1
        with pytest.raises(EventMismatch):
            await deploy(url, Spec("source"))

    async def test_a_rename_after_the_upgrade_is_refused(self, url, monkeypatch):
        with before_the_check(monkeypatch):
            await deploy(url, Spec("ccy"))
        await deploy(url, Spec("ccy"))
        with pytest.raises(EventMismatch):
            await deploy(url, Spec("currency"))

    @pytest.mark.parametrize("is_old_journal", [False, True])
    async def test_a_class_with_a_namesake_keeps_a_change_from_before_the_check(self, url, monkeypatch, is_old_journal):
        before = entity_of([Spec("note")])
        after = entity_of([Spec("channel")])

        async def first_call(cls, call):
            async with ActorSystem(url, shards=1) as system:
                return await call(system.get(cls, "a"))

        with before_the_check(monkeypatch) if is_old_journal else nullcontext():
            await first_call(before, lambda invoice: invoice.put({"note": "paid"}))
        if not is_old_journal:
            async with ActorSystem(url, entities=[before], client=True):
                pass
            with pytest.raises(EventMismatch, match="'channel'"):
                await first_call(after, lambda invoice: invoice.read())
            return
        with capture_logs() as logs:
            assert await first_call(after, lambda invoice: invoice.read()) == {"channel": "0"}
        assert "schema.possible_rename" in [each["event"] for each in logs]

    async def test_fields_that_were_stored_together_are_unrelated(self, url):
        for names in (["ccy"], ["ccy", "note"], ["note"]):
            assert await deploy(url, *map(Spec, names)) == 0

    @pytest.mark.parametrize("writes", [False, True])
    async def test_a_change_from_before_the_check_still_starts(self, url, monkeypatch, writes):
        with before_the_check(monkeypatch):
            await deploy(url, Spec("ccy"))
            await deploy(url, Spec("currency"), writes=writes)
        assert await deploy(url, Spec("currency")) == 1
        assert await deploy(url, Spec("currency"), Spec("note")) == 1
        with pytest.raises(EventMismatch, match="'currency'"):
            await deploy(url, Spec("code"), Spec("note"))


@pytest.mark.parametrize(
    ("before", "after", "is_suspect"),
    [
        (int, float, True),
        (str | None, str, True),
        (str, Literal["EUR"], True),
        (list[int], list[int | None], True),
        (str, int, False),
        (str | None, int | None, False),
        (list[str], list[int], False),
        (Literal["a"], Literal["b"], False),
    ],
)
def test_only_a_type_that_could_hold_the_values_is_suspect(before, after, is_suspect):
    stored = encode_schema(schema_of(record_of(Event, [("old", before, field())])))
    cls = record_of(Event, [("new", after, added(default=None))])
    assert any(possible_renames(cls, {stored: 1}, lambda *_: False)) == is_suspect


def edited(specs, edit, rng, number):
    place = rng.randrange(len(specs))
    old = specs[place]
    stored = old.stored_as or old.name
    new = Spec(f"f{number}", rng.choice([str, int]), identity=number)
    if edit == "reorder":
        return rng.sample(specs, len(specs))
    replacement = {
        "add": [old, new],
        "remove": [],
        "rename": [replace(old, name=new.name)],
        "rename as added": [replace(old, name=new.name, kind="added")],
        "declared rename": [replace(old, name=new.name, stored_as=stored)],
        "declared loss": [replace(new, unrelated_to=(stored,))],
        "default": [replace(old, default=-number)],
    }[edit]
    return [*specs[:place], *replacement, *specs[place + 1 :]]


HARMLESS = ["add", "reorder", "declared rename"]
EDITS = [*HARMLESS, "default", "remove", "rename", "rename as added", "declared loss"]


@pytest.mark.thorough
@pytest.mark.verifies("P16")
@pytest.mark.heavy_except("0-*")
@pytest.mark.parametrize("place", ["event", "nested in an event", "state", "nested in a state"])
@pytest.mark.parametrize("round", range(3))
async def test_each_stored_value_keeps_its_meaning_through_generated_edits(url, place, round, sim_seed):
    rng = random.Random(f"{sim_seed} {place} {round}")
    numbers = count(10)
    kinds = ["added", "default"]
    if place != "state":
        kinds.append("required")
    running = [Spec(f"f{n}", rng.choice([str, int]), rng.choice(kinds), identity=n) for n in range(5)]
    specs = running
    edits = []
    written = {}
    first_defaults = {}
    schemas = []
    rolled_back = set()
    for release in map(str, range(12)):
        cls = entity_of(specs, place)
        try:
            async with ActorSystem(url, shards=1, entities=[cls]) as system:
                values = {each: each.type(next(numbers)) for each in specs}
                await system.get(cls, release).put({each.name: value for each, value in values.items()})
                written[release] = {each.identity: value for each, value in values.items()}
                for id, stored in written.items():
                    expected = {each.name: stored.get(each.identity, each.type(each.default)) for each in specs}
                    assert await system.get(cls, id).read() == expected, edits
                changed = set()
                for each in specs:
                    if any(each.identity not in stored for stored in written.values()):
                        name = each.stored_as or each.name
                        if first_defaults.setdefault(name, each.default) != each.default:
                            changed.add(name)
                assert not changed, edits
            running = specs
            names = {each.stored_as or each.name for each in specs}
            if names in schemas:  # The journal cannot tell such a removal from the rollback of a canary.
                rolled_back |= set().union(*schemas[schemas.index(names) :]) - names
            schemas.append(names)
        except EventMismatch as error:
            if set(edits) <= set(HARMLESS):
                for what, _ in error.problems:
                    assert any(f"{name}'" in what for name in rolled_back)
        edits = rng.choices(EDITS, k=rng.randint(1, 2))
        specs = running
        for edit in edits:
            specs = edited(specs, edit, rng, next(numbers)) or specs
