"""Keeps queries from reading a version that is not whole.

A program may keep a table or a statement for as long as it runs. So the decision is made when a statement is compiled,
and no statement is cached while the version is not whole.
"""

from collections.abc import Collection
from typing import Any, cast

import sqlalchemy as sa
from sqlalchemy import event
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.sql import visitors
from sqlalchemy.sql.cache_key import NO_CACHE
from sqlalchemy.sql.compiler import SQLCompiler

from actorkit.errors import Unavailable
from actorkit.projection.database.postgres_names import RUNNING
from actorkit.projection.database.versioned_table import Place, VersionedTable
from actorkit.projection.running.lineage import Lineage


class QueriedTable(VersionedTable):
    """Names a version's table once that is whole. Until then it names the view of the shown version, or raises."""

    inherit_cache = True
    view: str
    lineage: Lineage

    def _gen_cache_key(self, anon_map: Any, bindparams: Any) -> Any:
        if self.lineage.read.health.wholeness.why_not:
            anon_map[NO_CACHE] = True
        return super()._gen_cache_key(anon_map, bindparams)

    def readable_name(self) -> str:
        """Raises ``Unavailable`` if no version can be read."""
        wholeness = self.lineage.read.health.wholeness
        if not wholeness.why_not:
            return self.name
        if not wholeness.has_stand_in:
            raise unavailable(self.view, self.lineage)
        return self.view

    def __str__(self) -> str:
        return self.readable_name()


def queried_table(view: str, lineage: Lineage) -> QueriedTable:
    table = lineage.read.output.tables[view]
    columns = [
        sa.Column(each.name, each.type, key=each.key, primary_key=each.primary_key, nullable=each.nullable)
        for each in table.columns
    ]
    queried = QueriedTable.of(sa.Table(table.name, sa.MetaData(), *columns, schema=table.schema))
    queried.view = view
    queried.lineage = lineage
    lineage.keep_current(queried.place, view)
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


def guard(engine: sa.Engine, places: Collection[Place], lineage: Lineage) -> None:
    """Refuses queries of a ``Projection``'s own attributes, which its handlers use too, while they are not whole."""

    def check(db: sa.Connection, statement: object, *_: object) -> None:
        if RUNNING in db.get_execution_options():
            return
        # The process may run the same class with another database.
        lineage.point_places()
        if lineage.read.health.wholeness.why_not and isinstance(statement, sa.SelectBase):
            for each in visitors.iterate(statement):
                if isinstance(each, VersionedTable) and each.place in places:
                    raise unavailable(each.name, lineage)

    event.listen(engine, "before_execute", check)


def unavailable(name: str, lineage: Lineage) -> Unavailable:
    why = lineage.newest.health.wholeness.why_not or lineage.read.health.wholeness.why_not
    return Unavailable(f"Table {name}", why)
