"""Decides whether queries may read a version's tables, and what they read until then.

A version is *built* once it has caught up with the journal. A built version is *whole* if the views show it, or if this
process has seen it catch up. So the version that a rollback returns to is not whole while it lacks the last days.

While a version catches up, the shown one stands in for it, if that is built and has all its columns.
"""

from collections.abc import Mapping
from typing import Any

import sqlalchemy as sa

from actorkit.projection.database.kept import BUILT, EMPTYING, is_built
from actorkit.projection.database.names import versioned_name
from actorkit.projection.database.progress import Progress, covers
from actorkit.projection.logs.event_sources import EventSource
from actorkit.projection.outputs import Output


class Wholeness:
    """What the latest health check has found for one version. Any thread may read the attributes."""

    def __init__(self, source: EventSource, progress: Progress, output: Output) -> None:
        self._source = source
        self._progress = progress
        self._output = output
        self.why_not = ""
        """The reason why the tables are not whole, or an empty string."""
        if output.tables:
            self.why_not = "its Projections have not started"
        self.is_built = not output.tables
        self.lacks_mark = False
        self.is_pending = False
        """True while the version has yet to catch up."""
        self.has_stand_in = False
        self.delays_readiness = False
        """True while the tables are not whole, and a rolling deploy must keep the nodes that run the shown version."""
        self._has_caught_up = False
        self._obstacle = ""
        self._fits: dict[int, bool] = {}

    async def note_caught_up(self, positions: Mapping[int, int], obstacle: str) -> None:
        """Marks the version as built, unless there is an ``obstacle`` to showing it."""
        self._obstacle = obstacle
        if obstacle or not self._output.tables:
            return
        if self.lacks_mark:
            async with self._progress.writing() as db:
                await self._progress.set_marks(db, {BUILT}, present=True)
                # A rebuild may have begun since the positions were read.
                if not covers(await self._progress.positions(db), positions):
                    await db.rollback()
                    return
        self._has_caught_up = True

    async def update(self, state: sa.Row[Any] | None, shown: sa.Row[Any] | None, problem: str = "") -> None:
        """Takes the state rows of this version and of the shown one, and the reason if this one is stopped."""
        if not self._output.tables:
            return
        self.is_built = state is not None and is_built(state)
        self.lacks_mark = state is not None and BUILT not in state.events
        self._has_caught_up &= self.is_built
        why_not = self._why_not(state, problem)
        is_other = shown is not None and shown.version != self._output.version
        has_stand_in = False
        delays_readiness = False
        if why_not and shown is not None and is_other:
            # A caller may have waited for its writes in this version, and the shown one need not have them.
            if not self._obstacle and is_built(shown) and EMPTYING not in shown.events:
                has_stand_in = await self._has_columns(shown)
            # A node without shards builds nothing. It would wait for owners whose deploy may come after its own.
            if self._source.may_own_shards() or not has_stand_in:
                delays_readiness = self._source.is_run_by_a_node(shown.version)
        if why_not and not self.why_not:
            # A statement that the program has kept would otherwise not be compiled again.
            self._progress.engine.sync_engine.clear_compiled_cache()
        self.has_stand_in = has_stand_in
        self.delays_readiness = delays_readiness
        self.is_pending = bool(why_not) and not self._obstacle
        self.why_not = why_not

    def _why_not(self, state: sa.Row[Any] | None, problem: str) -> str:
        name = self._output.name
        version = self._output.version
        if state is None:
            return f"version {version} was dropped. Restart the program to create it again"
        if EMPTYING in state.events:
            return f"a rebuild of version {version} has begun. If it was interrupted, run it again"
        if is_built(state) and (state.shown or self._has_caught_up):
            return ""
        if state.state == "paused":
            return f"version {version} is paused. Run `actorkit projection resume {name} --version {version}`"
        if problem or self._obstacle:
            return f"version {version} is not complete: {problem or self._obstacle}"
        return f"version {version} is being built. Retry, or wait with `caught_up`"

    async def _has_columns(self, shown: sa.Row[Any]) -> bool:
        if shown.version not in self._fits:
            async with self._progress.engine.connect() as db:
                self._fits[shown.version] = await db.run_sync(self._compare_columns, shown)
        return self._fits[shown.version]

    def _compare_columns(self, db: sa.Connection, shown: sa.Row[Any]) -> bool:
        inspector = sa.inspect(db)
        for view, table in self._output.tables.items():
            other = versioned_name(db.dialect.name, view, shown.version)
            if view not in shown.tables or not inspector.has_table(other) or not inspector.has_table(table.name):
                return False
            own_columns, own_key = _layout(inspector, table.name)
            columns, key = _layout(inspector, other)
            if own_key != key or not own_columns <= columns:
                return False
        return True


def _layout(inspector: sa.Inspector, table: str) -> tuple[set[tuple[str, str]], list[str]]:
    columns = {(each["name"], repr(each["type"])) for each in inspector.get_columns(table)}
    return columns, inspector.get_pk_constraint(table)["constrained_columns"]
