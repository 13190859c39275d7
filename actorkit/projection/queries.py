"""Keeps queries from reading a version that is not whole.

A program may keep a table or a statement for as long as it runs. So the decision is made when a statement is compiled,
and no statement is cached while the version is not whole.
"""

from collections.abc import Callable, Collection
from typing import Any, cast

import sqlalchemy as sa
from sqlalchemy import event
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.sql import visitors
from sqlalchemy.sql.cache_key import NO_CACHE
from sqlalchemy.sql.compiler import SQLCompiler

from actorkit.errors import Unavailable
from actorkit.projection.database.postgres_names import RUNNING
from actorkit.projection.running.wholeness import Wholeness


class QueriedTable(sa.Table):
    """Names a version's table once that is whole. Until then it names the view of the shown version, or raises."""

    inherit_cache = True
    view: str
    wholeness: Callable[[], Wholeness]

    def _gen_cache_key(self, anon_map: Any, bindparams: Any) -> Any:
        if self.wholeness().why_not:
            anon_map[NO_CACHE] = True
        return super()._gen_cache_key(anon_map, bindparams)

    def readable_name(self) -> str:
        """Raises ``Unavailable`` if no version can be read."""
        wholeness = self.wholeness()
        if not wholeness.why_not:
            return self.name
        if not wholeness.has_stand_in:
            raise unavailable(self.view, wholeness)
        return self.view

    def __str__(self) -> str:
        return self.readable_name()


def queried_table(table: sa.Table, view: str, wholeness: Callable[[], Wholeness]) -> QueriedTable:
    columns = [
        sa.Column(each.name, each.type, key=each.key, primary_key=each.primary_key, nullable=each.nullable)
        for each in table.columns
    ]
    queried = QueriedTable(table.name, sa.MetaData(), *columns, schema=table.schema)
    queried.view = view
    queried.wholeness = wholeness
    return queried


@compiles(QueriedTable)
def _compile(table: QueriedTable, compiler: SQLCompiler, **options: Any) -> str:
    own = cast("str", compiler.visit_table(table, **options))  # type: ignore[no-untyped-call]
    if not own or options.get("iscrud") or table.readable_name() == table.name:
        return own
    view = compiler.preparer.quote(table.view)
    alias = options.get("enclosing_alias")
    if alias is not None and alias.element is table:
        return view
    return f"{view} AS {own}"


def guard(engine: sa.Engine, tables: Collection[sa.Table], wholeness: Wholeness) -> None:
    """Refuses queries of a ``Projection``'s own attributes, which its handlers use too, while they are not whole."""
    names = {table.name for table in tables}

    def check(db: sa.Connection, statement: object, *_: object) -> None:
        if wholeness.why_not and isinstance(statement, sa.SelectBase) and RUNNING not in db.get_execution_options():
            for each in visitors.iterate(statement):
                if isinstance(each, sa.Table) and not isinstance(each, QueriedTable) and each.name in names:
                    raise unavailable(each.name, wholeness)

    event.listen(engine, "before_execute", check)


def unavailable(name: str, wholeness: Wholeness) -> Unavailable:
    return Unavailable(f"Table {name}", wholeness.why_not)
