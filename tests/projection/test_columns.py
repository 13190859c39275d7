"""Columns mean what their types say, and rows can be tested without a database."""

import asyncio
from datetime import date
from typing import Annotated, Literal, NewType

import pytest
import sqlalchemy as sa
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from typing_extensions import TypeAliasType

from actorkit.errors import ConfigurationError
from actorkit.projection import Projections
from actorkit.projection.columns import Columns
from actorkit.projection.engine import engine_of
from tests.projection.test_guards import table
from tests.projection.test_troubles import Box, Put

VALUES = st.one_of(
    st.text(st.characters(codec="utf-8", exclude_characters="\0")),
    st.integers(-(2**63), 2**63 - 1),
    st.floats(allow_nan=False),
    st.booleans(),
    st.binary(),
    st.dates(),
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
                await db.execute(sa.insert(columns.sql), columns.to_sql(declared(id="a")))
                for n, (_, value) in enumerate(fields):
                    value = value.isoformat() if type(value) is date and url.startswith("sqlite") else value
                    query = sa.text(f"SELECT c{n} FROM items_1 WHERE c{n} = :value")
                    assert (await db.execute(query, {"value": value})).all() == [(value,)]
        finally:
            await engine.dispose()

    asyncio.run(check())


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
