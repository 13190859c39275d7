"""Reads, deletes and stores the rows of a ``Table``, a batch at a time.

SQLAlchemy spends about as long on a parameter as the database does. So the ids of a batch are one parameter, and rows
go to the driver as tuples.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from operator import itemgetter
from typing import Any

import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncConnection

from actorkit.projection.columns import Columns
from actorkit.projection.kept import upsert


class RowStore:
    """The statements for one table. Every id must pass ``is_text``."""

    def __init__(self, columns: Columns, dialect: sa.Dialect) -> None:
        table, key, version = columns.sql, columns.key, columns.version
        self._key = key.name
        self._has_arrays = dialect.name == "postgresql"
        wanted: sa.ColumnElement[bool]
        if self._has_arrays:
            wanted = key == sa.any_(sa.bindparam("ids", type_=sa.ARRAY(key.type, dimensions=1)))
        else:
            wanted = key.in_(sa.select(sa.func.json_each(sa.bindparam("ids")).table_valued("value")))
        self._delete = sa.delete(table).where(wanted)
        if version is not None:
            wanted = sa.tuple_(key, version).in_(sa.select(key, sa.func.max(version)).where(wanted).group_by(key))
        self._read_newest = sa.select(table).where(wanted)
        self._upsert = str(upsert(dialect.name, table).compile(dialect=dialect))
        self._encoders = {each.name: each.type.dialect_impl(dialect).bind_processor(dialect) for each in table.columns}
        """The conversion for the driver that each column needs, if any, in the order of the upsert's parameters."""

    async def newest(self, db: AsyncConnection, ids: Iterable[str]) -> dict[str, dict[str, Any]]:
        """Returns the newest row of each of these entities that has one, by id."""
        found = await db.execute(self._read_newest, self._parameters(ids))
        names = list(found.keys())
        return {row[self._key]: row for row in (dict(zip(names, each, strict=True)) for each in found.all())}

    async def delete(self, db: AsyncConnection, ids: Iterable[str]) -> None:
        await db.execute(self._delete, self._parameters(ids))

    async def upsert(self, db: AsyncConnection, rows: Sequence[Mapping[str, Any]]) -> None:
        columns = [self._encoded(name, map(itemgetter(name), rows)) for name in self._encoders]
        await db.exec_driver_sql(self._upsert, list(zip(*columns, strict=True)))

    def _parameters(self, ids: Iterable[str]) -> dict[str, Any]:
        if self._has_arrays:
            return {"ids": list(ids)}
        return {"ids": json.dumps(list(self._encoded(self._key, ids)), ensure_ascii=False)}

    def _encoded(self, column: str, values: Iterable[Any]) -> Iterable[Any]:
        encode = self._encoders[column]
        return values if encode is None else map(encode, values)
