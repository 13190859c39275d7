"""Lists runs from the store's table of runs, without activating any of them."""

from __future__ import annotations

import warnings
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from typing import Annotated, Final

import msgspec

from actorkit._util.unix_time import from_unix_us, to_unix_us
from actorkit.journal.protocols import RunEntry, Store
from actorkit.journal.reading.run_search import Condition, search_runs, with_attributes
from actorkit.journal.records import AttributedRun, RunKey, RunSearch
from actorkit.workflow.model.attributes import FORK_OF, PARENT, without_links
from actorkit.workflow.model.state import OPEN_PHASES, Phase
from actorkit.workflow.storage.failing import IS_FAILING

PHASES: Final = (Phase.RUNNING, Phase.WAITING, Phase.HELD, Phase.PAUSED, Phase.DONE, Phase.REFUSED, Phase.STUCK)
_PAGE_MAX: Final = 1_000
_MOVING_PHASES: Final = (*OPEN_PHASES, Phase.STUCK)
_SORTED_MAX: Final = 100_000
"""The most open runs that ``async for`` sorts in memory."""
_LAST_US: Final = to_unix_us(datetime.max.replace(tzinfo=UTC))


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
    attributes: dict[str, str] = {}
    parent: str = ""
    """The run that started this one, as ``workflow/id``, or an empty string."""
    fork_of: str = ""
    """The run that this one is a fork of, as ``workflow/id``, or an empty string."""

    def __hash__(self) -> int:
        # The default would fail on the dictionary.
        return hash((self.workflow, self.id))


class RunPage(msgspec.Struct, frozen=True):
    """One page of a listing."""

    runs: list[ListedRun]
    next: str | None
    """The cursor to pass as ``after`` for the next page. It is safe in a URL, and ``None`` on the last page."""


class ListedStep(msgspec.Struct, frozen=True):
    """A step of a run whose outcome is stored."""

    key: str
    """The step's name and number, such as ``charge#2``, as ``rewind`` takes it."""
    kind: str
    """``step``, ``compensation``, ``child`` or ``signal``."""
    status: str
    """``completed``, ``rejected``, ``failed``, a child's ``started`` or ``relayed``, or a signal's ``consumed``."""
    ended_at: datetime
    took: timedelta | None
    """The duration of the last attempt, if the history has it."""
    error: str
    target: str
    """The entity or run that the step called, as ``type/id``, or an empty string."""


class RunFilter(msgspec.Struct, frozen=True, kw_only=True):
    """Selects runs. The default of each field matches all."""

    workflow: str | None = None
    phases: tuple[str, ...] = ()
    step: str | None = None
    id_contains: str = ""
    started_since: datetime | None = None
    started_before: datetime | None = None
    attributes: dict[str, str] = {}
    attribute_value: str | None = None
    """A value that the run has under any name, or as its parent or the origin of its fork."""
    parent: str | None = None
    fork_of: str | None = None
    is_failing: bool = False
    """Only runs that have a step that keeps failing."""

    @property
    def is_set(self) -> bool:
        return self != RunFilter()

    @property
    def conditions(self) -> list[Condition]:
        """The names and values that the table of attributes must have."""
        pairs = (PARENT, self.parent), (FORK_OF, self.fork_of), *self.attributes.items(), (None, self.attribute_value)
        conditions = [Condition(name, value) for name, value in pairs if value is not None]
        return [*conditions, IS_FAILING] if self.is_failing else conditions


class _Cursor(msgspec.Struct, frozen=True, array_like=True):
    phase: str
    """Empty, like ``step``, in a listing that is newest first."""
    step: str
    begun_us: Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
    stream: str


class RunListing:
    """The runs that match a filter. Iterate over all with ``async for``, or fetch one ``page``.

    A listing that is newest first has each run once, whatever the runs do while you page. The other order is by phase,
    then by step, then oldest first. There ``async for`` has each run once too, but ``page`` warns if a run that moves
    between two pages could be missed or repeated.
    """

    def __init__(self, store: Store, wanted: RunFilter, *, newest_first: bool) -> None:
        self._store = store
        self._wanted = wanted
        self._phases: list[str] = [each for each in PHASES if each in (wanted.phases or PHASES)]
        self._newest_first = newest_first
        has_open = any(phase in OPEN_PHASES for phase in self._phases)
        self._can_move = not newest_first and has_open and (len(self._phases) > 1 or wanted.step is None)

    async def __aiter__(self) -> AsyncIterator[ListedRun]:
        page = await self._page(_PAGE_MAX, None)
        if self._can_move and page.next is not None:
            async for run in self._each_once():
                yield run
            return
        while True:
            for run in page.runs:
                yield run
            if page.next is None:
                return
            page = await self._page(_PAGE_MAX, self._decode(page.next))

    async def _each_once(self) -> AsyncIterator[ListedRun]:
        """Read the runs that can move in the stable order, and sort them. Read the others in the order of the index."""
        moving: dict[str, ListedRun] = {}
        async for run in self._of_phases(_MOVING_PHASES, newest_first=True):
            moving[run.id] = run
            if len(moving) > _SORTED_MAX:
                moving.clear()
                async for each in self._of_phases(PHASES, newest_first=True):
                    yield each
                return
        ordered = sorted(moving.values(), key=lambda run: (run.step, run.started_at, run.id))
        for phase in self._phases:
            if phase in _MOVING_PHASES:
                for run in ordered:
                    if run.phase == phase:
                        yield run
            else:
                async for run in self._of_phases((phase,), newest_first=False):
                    if run.id not in moving:
                        yield run

    def _of_phases(self, phases: tuple[str, ...], *, newest_first: bool) -> RunListing:
        wanted = msgspec.structs.replace(self._wanted, phases=tuple(each for each in self._phases if each in phases))
        return RunListing(self._store, wanted, newest_first=newest_first)

    async def page(self, limit: int = 100, *, after: str | None = None) -> RunPage:
        """Read one page of the listing.

        Args:
            limit: The maximum number of runs, from 1 to 1,000.
            after: The `next` of the previous page.

        Raises:
            ValueError: `limit` is out of range, or `after` is not a cursor of this listing.
            ConfigurationError: The filter has attributes or links, and the journal keeps none.
        """
        if not 1 <= limit <= _PAGE_MAX:
            raise ValueError(f"A page has 1 to {_PAGE_MAX:,} runs, not {limit}. Use `async for` to get all of them.")
        cursor = None if after is None else self._decode(after)
        page = await self._page(limit, cursor)
        if self._can_move and page.next is not None and page.runs[0].phase in OPEN_PHASES:
            warnings.warn(
                f"The runs of {self._wanted.workflow} fill several pages in the order of phase and step, so a run "
                "that moves on meanwhile may be missed or repeated. Pass newest_first=True, or use `async for`.",
                stacklevel=2,
            )
        return page

    async def _page(self, limit: int, cursor: _Cursor | None) -> RunPage:
        # One run more than the page shows whether there is a next page.
        if self._newest_first:
            before = None if cursor is None else (cursor.begun_us, cursor.stream)
            runs = await _newest(self._store, self._wanted, limit + 1, before)
        else:
            runs = await self._by_phase(limit + 1, cursor)
            if self._can_move and cursor is None and len(runs) <= limit:
                # A run may have moved between the reads of two phases. The order by start time is stable.
                runs = sorted(await _newest(self._store, self._wanted, 2 * _PAGE_MAX, None), key=_place)[: limit + 1]
        following = self._encode(runs[limit - 1].entry) if len(runs) > limit else None
        return RunPage(list(map(_listed, runs[:limit])), following)

    async def _by_phase(self, limit: int, cursor: _Cursor | None) -> list[AttributedRun]:
        """Read in the order of the table's index. Only the workflow, phases, step and ``started_before`` apply."""
        wanted, phases, position = self._wanted, self._phases, None
        assert wanted.workflow is not None
        if cursor is not None:
            phases, position = phases[phases.index(cursor.phase) :], (cursor.step, cursor.begun_us, cursor.stream)
        until_us = None if wanted.started_before is None else _microseconds(wanted.started_before) - 1
        entries: list[RunEntry] = []
        for phase in phases:
            entries += await self._store.read_runs(
                wanted.workflow, phase, step=wanted.step, until_us=until_us, after=position, limit=limit - len(entries)
            )
            if len(entries) == limit:
                break
            position = None
        return await with_attributes(self._store, entries)

    def _encode(self, entry: RunEntry) -> str:
        phase, step = ("", "") if self._newest_first else (entry.phase, entry.step)
        cursor = _Cursor(phase, step, entry.begun_us, entry.stream)
        return urlsafe_b64encode(msgspec.json.encode(cursor)).decode().rstrip("=")

    def _decode(self, after: str) -> _Cursor:
        try:
            cursor = msgspec.json.decode(urlsafe_b64decode(after + "=="), type=_Cursor)
        except (ValueError, msgspec.DecodeError):
            cursor = None
        if (
            cursor is None
            or cursor.phase not in ([""] if self._newest_first else self._phases)
            or self._wanted.workflow not in (None, cursor.stream.partition("/")[0])
        ):
            raise ValueError(
                f"after={after!r:.40} is not a cursor of this listing. Pass the `next` of one of its pages."
            )
        return cursor


async def newest_runs(store: Store, wanted: RunFilter, *, limit: int, before: RunKey | None = None) -> list[ListedRun]:
    """One page of the matching runs, newest first.

    ``before`` is the start time in microseconds and the name, such as ``order/o-17``, of the previous page's last run.
    Raises ``ConfigurationError`` if the filter has ``conditions``, and the journal keeps no attributes.
    """
    return list(map(_listed, await _newest(store, wanted, limit, before)))


async def _newest(store: Store, wanted: RunFilter, limit: int, before: RunKey | None) -> list[AttributedRun]:
    since_us = 0 if wanted.started_since is None else _microseconds(wanted.started_since)
    end = RunSearch().before if wanted.started_before is None else (_microseconds(wanted.started_before), "")
    search = RunSearch(
        wanted.workflow, wanted.phases, wanted.step, wanted.id_contains, since_us, min(end, before or end)
    )
    return await search_runs(store, search, wanted.conditions, limit=limit)


def _place(run: AttributedRun) -> tuple[int, str, int, str]:
    return PHASES.index(run.entry.phase), run.entry.step, run.entry.begun_us, run.entry.stream


def _microseconds(time: datetime) -> int:
    return to_unix_us(time if time.tzinfo else time.replace(tzinfo=UTC))


def _listed(run: AttributedRun) -> ListedRun:
    entry, attributes = run
    workflow, _, id = entry.stream.partition("/")
    times = from_unix_us(min(entry.begun_us, _LAST_US)), from_unix_us(min(entry.changed_us, _LAST_US))
    links = attributes.get(PARENT, ""), attributes.get(FORK_OF, "")
    return ListedRun(
        workflow, id, entry.phase, entry.step, entry.tries, entry.why, *times, without_links(attributes), *links
    )
