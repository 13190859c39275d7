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
from actorkit.projection.database.renaming import BOOKKEEPING, with_tables
from actorkit.projection.running.lineage import Lineage


class QueriedTable(sa.Table):
    """Names a version's table once that is whole. Until then it names the view of the shown version, or raises."""

    inherit_cache = True
    view: str
    lineage: Lineage

    @property
    def name(self) -> str:
        """The table of the version that queries read."""
        if "lineage" not in vars(self):
            return str(vars(self)["name"])
        return self.lineage.read.output.tables[self.view].name

    @name.setter
    def name(self, name: str) -> None:
        vars(self)["name"] = name

    def _gen_cache_key(self, anon_map: Any, bindparams: Any) -> Any:
        if self.lineage.read.health.wholeness.why_not:
            anon_map[NO_CACHE] = True
        return *super()._gen_cache_key(anon_map, bindparams), self.name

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
    queried = QueriedTable(table.name, sa.MetaData(), *columns, schema=table.schema)
    queried.view = view
    queried.lineage = lineage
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


def guard(engine: sa.Engine, tables: Collection[sa.Table], lineage: Lineage) -> None:
    """Points a ``Projection``'s own attributes at the right version, and refuses queries while that is not whole."""
    names = {table.name for table in tables}

    def check(db: sa.Connection, statement: object, *_: object) -> None:
        is_whole = not lineage.read.health.wholeness.why_not
        if not is_whole and isinstance(statement, sa.SelectBase) and BOOKKEEPING not in db.get_execution_options():
            for each in visitors.iterate(statement):
                if isinstance(each, sa.Table) and not isinstance(each, QueriedTable) and each.name in names:
                    raise unavailable(each.name, lineage)

    def rename(db: sa.Connection, _: object, statement: str, parameters: Any, *__: object) -> tuple[str, Any]:
        options = db.get_execution_options()
        name, version = options.get(RUNNING, ("", 0))
        if name == lineage.read.output.name:
            statement = with_tables(statement, lineage.output_of(version).renamed)
        elif name or BOOKKEEPING not in options:
            statement = with_tables(statement, lineage.read.output.renamed)
        return statement, parameters

    event.listen(engine, "before_execute", check)
    event.listen(engine, "before_cursor_execute", rename, retval=True)


def unavailable(name: str, lineage: Lineage) -> Unavailable:
    why = lineage.newest.health.wholeness.why_not or lineage.read.health.wholeness.why_not
    return Unavailable(f"Table {name}", why)
