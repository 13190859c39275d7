"""Turns the events of one workflow run into a timeline for people. It needs neither the workflow's code nor a node."""

from __future__ import annotations

import asyncio
from datetime import datetime
from typing import Any, Final, Literal

import msgspec

from actorkit.journal.protocols import Recorded, Store
from actorkit.persistence.declaration import entity_type_of
from actorkit.persistence.encoding import UNDECODABLE
from actorkit.persistence.records import Metadata, decode_metadata
from actorkit.persistence.recovery import recover
from actorkit.queries.entities import workflow_names
from actorkit.queries.values import decoded, time_of
from actorkit.workflow import records
from actorkit.workflow.history import RunHistory
from actorkit.workflow.outcomes import StepOutcome, decode_outcomes, stored_refusal
from actorkit.workflow.records import Phase, RunState

__all__ = ["RunEntry", "RunTimeline", "read_run"]

_PAGE_EVENTS: Final = 1_000
_RUNS: Final = entity_type_of(RunHistory)
_SIGNAL: Final = "signal "
_CHILD_END: Final = " ends"

Kind = Literal["run", "step", "compensation", "child", "signal", "timer", "attempt", "wait", "output"]
Tone = Literal["", "ok", "warning", "error"]


class RunEntry(msgspec.Struct):
    """One thing that happened in a run."""

    kind: Kind
    title: str
    time: datetime
    status: str = ""
    tone: Tone = ""
    since: datetime | None = None
    """For a step: when the run's previous step finished. The journal does not record when a step began."""
    value: Any = msgspec.UNSET
    """The arguments, reply, signal value or result."""
    error: str = ""
    note: str = ""
    key: str = ""
    """The step's name for ``rewind``, such as ``charge#2``; empty for other entries."""
    target: str = ""
    """The entity or run that the step called."""
    metadata: Metadata | None = None
    """Set if a caller outside the run caused the entry."""
    is_dropped: bool = False
    """True if a rewind has dropped the step."""


class RunTimeline(msgspec.Struct):
    """One history of a run. ``run.again`` and ``replace`` begin a new history."""

    state: RunState
    """The state at the end of this history."""
    entries: list[RunEntry]
    version: int
    """The last event of this history."""


async def read_run(store: Store, run: str, *, until: int | None = None) -> RunTimeline | None:
    """The newest history of a run, or the one that includes event ``until``. Returns ``None`` if there is none."""
    workflows = await workflow_names(store)
    if run.partition("/")[0] not in workflows:
        return None
    recovery = await recover(store, _RUNS, run, page_events=_PAGE_EVENTS, max_sequence=until)
    state: RunState = recovery.state
    if not state.began_at:
        return None
    builder, after = _Builder(workflows), state.began_at - 1
    while after < recovery.sequence:
        page = await store.read_stream(run, after=after, limit=min(_PAGE_EVENTS, recovery.sequence - after))
        if not page:
            break
        for record in page:
            if record.type:
                builder.add(record, _RUNS.codec.decode(record.type, record.version, record.payload))
        after = page[-1].sequence
        await asyncio.sleep(0)
    builder.mark_compensations(state)
    return RunTimeline(state, sorted(builder.entries, key=lambda entry: entry.time), recovery.sequence)


class _Builder:
    def __init__(self, workflows: set[str]) -> None:
        self._workflows = workflows
        self.entries: list[RunEntry] = []
        self._outcomes: list[RunEntry] = []
        """The entries of the outcomes that no rewind has dropped."""
        self._pieces = b""
        self._failed: dict[str, tuple[int, int]] = {}
        self._compensations: dict[str, str] = {}
        self._newest_compensations: tuple[str, dict[str, str]] = ("", {})
        """A command's id, and the compensations that it stored."""
        self._called: dict[str, str] = {}
        self._previous: datetime | None = None

    def add(self, record: Recorded, event: object) -> None:
        time, metadata = time_of(record.time_us), decode_metadata(record.metadata)
        if isinstance(event, records.Told):
            self._progress(event, time, metadata.command_id)
            return
        if isinstance(event, records.Rewound):
            for dropped in self._outcomes[event.keep :]:
                dropped.is_dropped = True
            del self._outcomes[event.keep :]
            self._failed.clear()
        elif isinstance(event, records.Began):
            time = self._previous = min(time, time_of(event.now_us))
        elif isinstance(event, records.Committed) and 0 < event.after <= len(self._outcomes):
            time = self._outcomes[event.after - 1].time
        elif isinstance(event, records.Ended) and self._newest_compensations[0] == metadata.command_id:
            self._called = self._newest_compensations[1]
        if (entry := _entry_of(event, time, metadata)) is not None:
            self.entries.append(entry)

    def _progress(self, event: records.Told, time: datetime, command_id: str) -> None:
        self._pieces += event.outcomes
        if event.count:
            outcomes, self._pieces = decode_outcomes(self._pieces), b""
            for outcome in outcomes:
                entry = _outcome_entry(outcome, self._workflows)
                entry.since, self._previous = min(self._previous or entry.time, entry.time), entry.time
                if failed := self._failed.get(outcome.key, (0, 0))[0]:
                    entry.note = f"{failed} earlier attempt{'s' * (failed > 1)} failed."
                self._outcomes.append(entry)
                self.entries.append(entry)
        for attempts in event.attempts:
            failed, interrupted = self._failed.get(attempts.step, (0, 0))
            self._failed[attempts.step] = attempts.failed, attempts.interrupted
            if attempts.failed > failed:
                status = f"attempt {attempts.failed} failed"
                self.entries.append(RunEntry("attempt", attempts.step, time, status, "warning", error=attempts.error))
            elif attempts.interrupted > interrupted:
                self.entries.append(RunEntry("attempt", attempts.step, time, "interrupted", "warning"))
        if self._newest_compensations[0] != command_id:
            self._newest_compensations = command_id, {}
        for step, name in event.compensations:
            if name:
                self._compensations[step] = self._newest_compensations[1][step] = name

    def mark_compensations(self, state: RunState) -> None:
        """A compensation is stored like any step, so it is recognized by its name.

        A run's last save lists the compensations that it called. Until then, the registered ones stand in.
        """
        may_compensate = state.phase != Phase.DONE and not state.committed
        called = self._called or (self._compensations if may_compensate else {})
        steps: dict[str, list[str]] = {}
        places = {entry.key: place for place, entry in enumerate(self._outcomes)}
        for step in sorted(called, key=lambda step: -places.get(step, -1)):
            steps.setdefault(called[step], []).append(step)
        # Compensations run newest first, so the last call belongs to the oldest step.
        for place, entry in reversed(list(enumerate(self._outcomes))):
            waiting = steps.get(entry.key.rpartition("#")[0])
            if waiting and entry.key not in called and places.get(waiting[-1], -1) < place:
                entry.kind, entry.note = "compensation", f"Compensates {waiting.pop()}. {entry.note}".strip()


def _outcome_entry(outcome: StepOutcome, workflows: set[str]) -> RunEntry:
    time, name = time_of(outcome.at_us), outcome.name
    if outcome.is_time:
        return RunEntry("timer", "Timer", time, "fired")
    if outcome.is_cancel:
        return RunEntry("run", "Cancellation", time, "received", "warning")
    if outcome.is_rewind:
        return RunEntry("run", "Permits", time, "returned")
    entry = RunEntry("step", name, time, "completed", "ok", key=outcome.key)
    reply, refusal = outcome.reply, outcome.refusal
    if name.startswith(_SIGNAL):
        entry.kind, entry.title, entry.status = "signal", name.removeprefix(_SIGNAL), "consumed"
    elif name.endswith(_CHILD_END) and "/" in name and not outcome.digest:
        entry.kind, entry.title = "child", name.removesuffix(_CHILD_END)
        entry.target = entry.title
        if not refusal:
            try:
                reply, refusal = msgspec.msgpack.decode(reply, type=tuple[bytes, bytes])
            except UNDECODABLE:
                pass
    elif "/" in name and "." in name:
        entry.target, _, handler = name.rpartition(".")
        if handler == "start" and name.partition("/")[0] in workflows:
            entry.kind, entry.title, entry.status, reply = "child", entry.target, "started", b""
    if refusal:
        entry.status, entry.tone, entry.error = "rejected", "error", str(stored_refusal(refusal))
    elif reply and (value := decoded(reply)) is not None:
        entry.value = value
    return entry


def _entry_of(event: object, time: datetime, metadata: Metadata) -> RunEntry | None:
    match event:
        case records.Began():
            note = f"Workflow version {event.version}."
            return RunEntry("run", "Started", time, value=decoded(event.arguments), note=note, metadata=metadata)
        case records.Signalled() if not event.name:
            return RunEntry("run", "Cancellation", time, "requested", "warning", metadata=metadata)
        case records.Signalled():
            return RunEntry("signal", event.name, time, "sent", value=decoded(event.value), metadata=metadata)
        case records.Waits() if event.rests:
            return RunEntry("wait", f"Waits for {', '.join(event.waiting_for) or 'a signal or a timer'}", time)
        case records.Committed():
            return RunEntry("run", "Committed", time, note="The run cannot be cancelled from here on.")
        case records.Superseded():
            return RunEntry("run", "Replacement", time, "requested", value=decoded(event.arguments), metadata=metadata)
        case records.PartsPublished():
            parts = [decoded(part) for part in event.parts or event.channel_parts]
            channel = f" in channel {event.channel}" if event.channel else ""
            return RunEntry("output", "Streamed output", time, f"{len(parts):,} parts{channel}", value=parts)
        case records.RunHeld():
            error = event.why if event.error in event.why else f"{event.why}\n{event.error}"
            return RunEntry("run", "Held", time, event.step, "error", error=error)
        case records.Rewound():
            return RunEntry("run", "Rewound", time, tone="warning", metadata=metadata)
        case records.NotUndone():
            return RunEntry("compensation", event.step, time, "not compensated", "error", error=event.why)
        case records.Ended() if event.refusal:
            title, caller = ("Terminated", metadata) if event.terminated else ("Rejected", None)
            return RunEntry("run", title, time, tone="error", error=str(stored_refusal(event.refusal)), metadata=caller)
        case records.Ended():
            return RunEntry("run", "Completed", time, tone="ok", value=decoded(event.result))
        case _:
            return None
