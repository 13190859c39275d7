"""Columns mean what their types say, and rows can be tested without a database."""

import asyncio
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum, Flag, IntEnum, IntFlag, StrEnum
from typing import Annotated, Literal, NewType, TypeAliasType
from uuid import UUID

import pytest
import sqlalchemy as sa
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from actorkit.errors import ConfigurationError
from actorkit.projection import Projections
from actorkit.projection.database.engine import engine_of
from actorkit.projection.rows.columns import Columns
from actorkit.projection.rows.row_store import RowStore
from tests.projection.boxes import Box, Put
from tests.projection.kit import table

pytestmark = pytest.mark.thorough

Color = Enum("Color", {"RED": "red", "BLUE": "blue"})
Size = StrEnum("Size", ["small", "large"])
Rank = IntEnum("Rank", {"NONE": 0, "HIGH": 2**40})
Access = Flag("Access", ["READ", "WRITE"])
ZONES = st.integers(-720, 840).map(lambda minutes: timezone(timedelta(minutes=minutes)))
VALUES = st.one_of(
    st.text(st.characters(codec="utf-8", exclude_characters="\0")),
    st.integers(-(2**63), 2**63 - 1),
    st.floats(allow_nan=False),
    st.booleans(),
    st.binary(),
    st.dates(),
    st.datetimes(datetime(2, 1, 1), datetime(9998, 1, 1), timezones=ZONES),  # noqa: DTZ001 - bounds have no zone
    st.builds(lambda digits, power: Decimal(digits).scaleb(power), st.integers(-(10**15), 10**15), st.integers(-20, 8)),
    st.uuids(),
    st.sampled_from([*Color, *Size, *Rank, Access(0), Access.READ | Access.WRITE]),
)
WRAPPERS = [
    lambda inner: NewType("New", inner),
    lambda inner: Annotated[inner, "note"],
    lambda inner: TypeAliasType("Alias", inner),
    lambda inner: inner | None,
]


@st.composite
def fields(draw):
    value = draw(VALUES)
    declared = Literal[value] if type(value) in (str, int) and draw(st.booleans()) else type(value)
    for index in sorted(draw(st.sets(st.integers(0, 3)))):
        declared = WRAPPERS[index](declared)
    return declared, value


def in_plain_sql(value, dialect):
    """The value as a program without actorkit writes and reads it."""
    if isinstance(value, Enum):
        return value.value
    if dialect == "sqlite":
        match value:
            case datetime():
                return value.astimezone(UTC).replace(tzinfo=None).isoformat(" ", "microseconds")
            case date():
                return value.isoformat()
            case Decimal():
                return float(value)
            case UUID():
                return value.hex
    return value


def wrapped_in_every_way(*values):
    plain = [(type(value), value) for value in values]
    wrapped = [(wrap(type_), value) for type_, value in plain for wrap in WRAPPERS]
    return plain + wrapped + [(NewType("New", type_) | None, None) for type_, _ in plain]


@example(wrapped_in_every_way(Decimal("19.99"), Decimal(123456789012345000), UUID(int=10**30), date(1, 1, 1)))
@example(
    wrapped_in_every_way(
        datetime(1969, 1, 1, tzinfo=timezone(timedelta(hours=5.75))), Color.RED, Size.small, Rank.NONE, Access(3)
    )
)
@settings(max_examples=15, suppress_health_check=list(HealthCheck))
@given(st.lists(fields(), min_size=1, max_size=8))
def test_plain_sql_finds_and_reads_what_was_stored(url, fields):
    async def check():
        engine, declared = engine_of(url), table(**{f"c{n}": field for n, field in enumerate(fields)})
        columns = Columns(declared, engine.dialect.name)
        try:
            async with engine.begin() as db:
                await db.run_sync(columns.sql.drop, checkfirst=True)
                await db.run_sync(columns.sql.create)
                await RowStore(columns, db.dialect).upsert(db, [columns.to_sql(declared(id="a"))])
                row = columns.of_sql((await db.execute(sa.select(columns.sql))).mappings().one())
                for n, (_, stored) in enumerate(fields):
                    assert getattr(row, f"c{n}") == stored
                    assert isinstance(getattr(row, f"c{n}"), type(stored))
                    value = in_plain_sql(stored, engine.dialect.name)
                    query = sa.text(f"SELECT c{n} FROM items_1 WHERE c{n} {'IS NULL' if value is None else '= :value'}")
                    assert (await db.execute(query, {"value": value})).all() == [(value,)]
        finally:
            await engine.dispose()

    asyncio.run(check())


@pytest.mark.parametrize("type_", [int, float])
async def test_a_flag_in_a_number_column_is_stored_as_its_number(url, type_):
    mode = IntFlag("Mode", ["READ", "WRITE"])
    engine = engine_of(url)
    declared = table(mode=(type_ | None, None))
    columns = Columns(declared, engine.dialect.name)
    async with engine.begin() as db:
        await db.run_sync(columns.sql.create)
        for number in range(4):
            row = columns.to_sql(declared(id=str(number), mode=mode(number)))
            await RowStore(columns, db.dialect).upsert(db, [row])
        stored = (await db.scalars(sa.select(columns.sql.c.mode).order_by(columns.key))).all()
    await engine.dispose()
    assert stored == [0, 1, 2, 3]


async def test_rows_are_found_and_deleted_by_any_id(url):
    ids = ["", "1", "01", "1.0", "NULL", "null", '"', "'", "\\", "\\u0000", "{a,b}", "[1]", " a\n\x01", "é😀", "%s ?"]
    engine, declared = engine_of(url), table(größe=(list[int] | None, None))
    layouts = [()]
    if engine.dialect.name == "sqlite":
        # On SQLite, release 0.1.1 stored a key of a NewType as JSON.
        layouts.append(("id",))
    for as_json in layouts:
        columns = Columns(declared, engine.dialect.name, as_json)
        rows = {id: columns.to_sql(declared(id=id, größe=[n] if n else None)) for n, id in enumerate(ids)}
        async with engine.begin() as db:
            await db.run_sync(columns.sql.create)
            store = RowStore(columns, db.dialect)
            await store.upsert(db, list(rows.values()))
            for id in ids:
                assert await store.newest(db, [id]) == {id: rows.pop(id)}
                await store.delete(db, [id])
                assert await store.newest(db, ids) == rows
            await db.run_sync(columns.sql.drop)
    await engine.dispose()


def test_given_events_there_are_these_rows(table_rows):
    items = table(n=(Literal[0, 2, 5], 0))
    assert table_rows.given(items, Put(2), Put(3), id="a") == [items(id="a", n=5)]
    assert table_rows.given(items, Put(2), Put(0, "delete")) == []
    with pytest.raises(ValueError, match="n is 1"):
        table_rows.given(items, Put(1))


async def test_rows_follow_a_system_on_virtual_time(actor_system, table_rows):
    system, items = await actor_system(Box), table()
    await system.get(Box, "a").put(4)
    assert await table_rows.of(system, items, "a") == [items(id="a", n=4)]
    with pytest.raises(ConfigurationError, match="table_rows"):
        await Projections(system, "sqlite:///unused.db", [items]).__aenter__()
