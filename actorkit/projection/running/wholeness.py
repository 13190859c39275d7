"""Decides whether queries may read a version's tables, and what they read until then.

A version is *built* once it has caught up with the journal. A built version is *whole* while it is neither paused nor
stopped, if the views show it or this process has seen it catch up. So the version that a rollback returns to is not
whole while it lacks the last days.

Meanwhile the shown version stands in for it, if that is built, has all its columns, and some process keeps it up.
"""

import sqlalchemy as sa

from actorkit.projection.database.names import versioned_name
from actorkit.projection.database.progress import Progress
from actorkit.projection.database.versions import Phase, Version
from actorkit.projection.logs.event_sources import EventSource
from actorkit.projection.outputs import Output
from actorkit.projection.running.leases import is_run
from actorkit.projection.running.problems import is_temporary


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
        self.is_pending = False
        """True while the version has yet to catch up."""
        self.has_stand_in = False
        self.delays_readiness = False
        """True while the tables are not whole, and a rolling deploy must keep the nodes that run the shown version."""
        self.has_caught_up = False
        self._fits: dict[int, bool] = {}

    async def update(self, own: Version | None, shown: Version | None, problem: str, obstacle: str) -> None:
        """``problem`` is the reason if this version is stopped, and ``obstacle`` the one why it cannot be shown."""
        if not self._output.tables:
            return
        self.has_caught_up &= own is not None and own.is_built
        why_not = self._why_not(own, problem, obstacle)
        has_stand_in = False
        delays_readiness = False
        if why_not and shown is not None and shown.version != self._output.version:
            # A caller may have waited for its writes in this version, and the shown one need not have them.
            if not obstacle and not self.has_caught_up and self._is_kept_up(shown):
                has_stand_in = await self._has_columns(shown)
            # A node without shards builds nothing. It would wait for owners whose deploy may come after its own.
            if self._source.may_own_shards() or not has_stand_in:
                delays_readiness = self._source.is_run_by_a_node(shown.version)
        if why_not and not self.why_not:
            # A statement that the program has kept would otherwise not be compiled again.
            self._progress.engine.sync_engine.clear_compiled_cache()
        self.has_stand_in = has_stand_in
        self.delays_readiness = delays_readiness
        self.is_pending = bool(why_not) and not obstacle
        self.why_not = why_not

    def _why_not(self, own: Version | None, problem: str, obstacle: str) -> str:
        name = self._output.name
        version = self._output.version
        if own is None:
            return f"version {version} was dropped. Restart the program to create it again"
        if own.stopped:
            return f"version {version} is stopped: {own.problem}"
        if problem:
            return f"version {version} is stopped: {problem}"
        if own.phase is Phase.PAUSED:
            return f"version {version} is paused. Run `actorkit projection resume {name} --version {version}`"
        if own.is_built and (own.shown or self.has_caught_up):
            return ""
        if obstacle:
            return f"version {version} is not complete: {obstacle}"
        return f"version {version} is being built. Retry, or wait with `caught_up`"

    def _is_kept_up(self, shown: Version) -> bool:
        is_sound = shown.phase in (Phase.FILLING, Phase.COMPLETE) and (not shown.problem or is_temporary(shown.problem))
        return shown.is_built and is_sound and is_run(shown, self._source)

    async def _has_columns(self, shown: Version) -> bool:
        if shown.version not in self._fits:
            async with self._progress.engine.connect() as db:
                self._fits[shown.version] = await db.run_sync(self._compare_columns, shown)
        return self._fits[shown.version]

    def _compare_columns(self, db: sa.Connection, shown: Version) -> bool:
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
