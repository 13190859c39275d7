"""Lists the runs of a workflow from the store's table of runs, without activating any of them."""

from __future__ import annotations

from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import AsyncIterator, Iterable
from datetime import datetime
from typing import Annotated, Final

import msgspec

from actorkit._util.unix_time import from_unix_us, to_unix_us
from actorkit.journal.protocols import RunEntry, RunStore
from actorkit.workflow.state import Phase

__all__ = ["PHASES", "ListedRun", "RunListing", "RunPage"]

PHASES: Final = (Phase.RUNNING, Phase.WAITING, Phase.HELD, Phase.PAUSED, Phase.DONE, Phase.REFUSED, Phase.STUCK)
_PAGE_MAX: Final = 1_000


class ListedRun(msgspec.Struct, frozen=True):
    """A run as it was last saved. ``system.get(workflow, run.id)`` addresses it."""

    workflow: str
    id: str
    phase: str
    step: str
    """The step that the run is at, such as ``Wallet.hold`` or ``signal Approval``."""
    tries: int
    """The number of failed attempts of the current step."""
    why: str
    """What the run is waiting for, or why it is held or rejected.

    This text is meant for operators, and may quote an exception.
    """
    started_at: datetime
    changed_at: datetime


class RunPage(msgspec.Struct, frozen=True):
    """One page of a listing."""

    runs: list[ListedRun]
    next: str | None
    """The cursor to pass as ``after`` for the next page. It is safe in a URL, and ``None`` on the last page."""


class _Cursor(msgspec.Struct, frozen=True, array_like=True):
    phase: str
    step: str
    begun_us: Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
    stream: str


class RunListing:
    """The runs of one workflow that match a filter. Iterate over all with ``async for``, or fetch one ``page``.

    Runs are ordered by phase, then by step, then oldest first. A run that moves to another phase or step while you page
    may be listed twice or not at all.
    """

    def __init__(
        self,
        store: RunStore,
        workflow: str,
        *,
        phase: str | Iterable[str] | None = None,
        step: str | None = None,
        started_before: datetime | None = None,
    ) -> None:
        wanted = set(PHASES if phase is None else [phase] if isinstance(phase, str) else phase)
        if unknown := wanted.difference(PHASES):
            raise ValueError(f"{min(map(repr, unknown))} is not a phase of a run. Use one of {', '.join(PHASES)}.")
        if started_before is not None and started_before.utcoffset() is None:
            raise ValueError("started_before has no time zone. Pass an aware datetime, such as datetime.now(UTC).")
        self._store = store
        self._workflow = workflow
        self._phases: list[str] = [each for each in PHASES if each in wanted]
        self._step = step
        self._until_us = None if started_before is None else to_unix_us(started_before) - 1

    async def __aiter__(self) -> AsyncIterator[ListedRun]:
        after = None
        while True:
            page = await self.page(_PAGE_MAX, after=after)
            for run in page.runs:
                yield run
            if (after := page.next) is None:
                return

    async def page(self, limit: int = 100, *, after: str | None = None) -> RunPage:
        """Read one page of the listing.

        Args:
            limit: The maximum number of runs, from 1 to 1,000.
            after: The `next` of the previous page.

        Raises:
            ValueError: `limit` is out of range, or `after` is not a cursor of this listing.
        """
        if not 1 <= limit <= _PAGE_MAX:
            raise ValueError(f"A page has 1 to {_PAGE_MAX:,} runs, not {limit}. Use `async for` to get all of them.")
        phases, position = self._phases, None
        if after is not None:
            cursor = self._decode(after)
            phases, position = phases[phases.index(cursor.phase) :], (cursor.step, cursor.begun_us, cursor.stream)
        entries: list[RunEntry] = []
        for phase in phases:
            # One entry more than the page shows whether there is a next page.
            entries += await self._store.read_runs(
                self._workflow,
                phase,
                step=self._step,
                until_us=self._until_us,
                after=position,
                limit=limit + 1 - len(entries),
            )
            if len(entries) > limit:
                return RunPage([_listed(entry) for entry in entries[:limit]], _encode(entries[limit - 1]))
            position = None
        return RunPage([_listed(entry) for entry in entries], None)

    def _decode(self, after: str) -> _Cursor:
        try:
            cursor = msgspec.json.decode(urlsafe_b64decode(after + "=="), type=_Cursor)
        except (ValueError, msgspec.DecodeError):
            cursor = None
        if cursor is None or cursor.phase not in self._phases or not cursor.stream.startswith(f"{self._workflow}/"):
            raise ValueError(
                f"after={after!r:.40} is not a cursor of this listing. Pass the `next` of one of its pages."
            )
        return cursor


def _encode(entry: RunEntry) -> str:
    cursor = _Cursor(entry.phase, entry.step, entry.begun_us, entry.stream)
    return urlsafe_b64encode(msgspec.json.encode(cursor)).decode().rstrip("=")


def _listed(entry: RunEntry) -> ListedRun:
    workflow, _, id = entry.stream.partition("/")
    started_at, changed_at = from_unix_us(entry.begun_us), from_unix_us(entry.changed_us)
    return ListedRun(workflow, id, entry.phase, entry.step, entry.tries, entry.why, started_at, changed_at)
