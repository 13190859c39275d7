"""Finds and counts workflow runs in the journal's table of runs. No run is activated."""

from __future__ import annotations

from collections.abc import AsyncIterator
from datetime import datetime
from typing import Final

import msgspec

from actorkit.journal.browsing import browser_of
from actorkit.journal.checks import INT64_MAX
from actorkit.journal.protocols import RunEntry, Store
from actorkit.journal.records import RunSearch
from actorkit.queries.values import microseconds_of, time_of
from actorkit.workflow.listing import ListedRun, RunListing

__all__ = ["RunCount", "RunFilter", "count_runs", "matching_runs", "newest_runs"]

_NO_END: Final = (INT64_MAX, "")


class RunFilter(msgspec.Struct, frozen=True, kw_only=True):
    """Selects runs. The default of each field matches all."""

    workflow: str | None = None
    phases: tuple[str, ...] = ()
    step: str | None = None
    id_contains: str = ""
    started_since: datetime | None = None
    started_before: datetime | None = None

    @property
    def is_set(self) -> bool:
        return self != RunFilter()


class RunCount(msgspec.Struct, frozen=True, order=True):
    """The number of runs of one workflow in one phase and at one step."""

    workflow: str
    phase: str
    step: str
    runs: int


async def count_runs(store: Store) -> list[RunCount]:
    """Counts all runs, sorted by workflow, phase and step. Reads one index entry for each run."""
    return sorted(RunCount(*key, count) for key, count in (await browser_of(store).count_steps()).items())


async def matching_runs(store: Store, wanted: RunFilter) -> AsyncIterator[ListedRun]:
    """Yields every matching run, by workflow, phase and step, then oldest first."""
    workflows = [wanted.workflow] if wanted.workflow is not None else {name for name, _ in await store.count_runs()}
    for workflow in sorted(workflows):
        phases, before = wanted.phases or None, wanted.started_before
        async for run in RunListing(store, workflow, phase=phases, step=wanted.step, started_before=before):
            if wanted.id_contains in run.id and (wanted.started_since or run.started_at) <= run.started_at:
                yield run


async def newest_runs(
    store: Store, wanted: RunFilter, *, limit: int, before: tuple[int, str] | None = None
) -> list[ListedRun]:
    """One page of the matching runs, newest first.

    ``before`` is the start time in microseconds and the name, such as ``order/o-17``, of the previous page's last run.
    """
    since_us = 0 if wanted.started_since is None else microseconds_of(wanted.started_since)
    end = _NO_END if wanted.started_before is None else (microseconds_of(wanted.started_before), "")
    search = RunSearch(
        wanted.workflow, wanted.phases, wanted.step, wanted.id_contains, since_us, min(end, before or _NO_END)
    )
    return list(map(_listed, await browser_of(store).newest_runs(search, limit=limit)))


def _listed(entry: RunEntry) -> ListedRun:
    workflow, _, id = entry.stream.partition("/")
    started_at, changed_at = time_of(entry.begun_us), time_of(entry.changed_us)
    return ListedRun(workflow, id, entry.phase, entry.step, entry.tries, entry.why, started_at, changed_at)
