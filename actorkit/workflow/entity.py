"""History: the entity that stores one run of a workflow.

The entity decides whether the run begins, which outcomes come next and whether the run can still be cancelled. The node
that executes the function only proposes outcomes, and names the ones that precede them. If two nodes execute the same
run, as after a pause, one of them learns that it is late, and nothing is stored twice.

An accepted signal or cancellation must not lose a race with the end. The entity hands it to the function's drive in the
turn in which it accepts it, and rejects it if the function has just ended. It stores no commit and no success while a
cancellation is pending.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from itertools import product
from typing import TYPE_CHECKING, Any, ClassVar, Final, Protocol, cast

import msgspec

from actorkit.errors import Rejected, RunCancelled, RunTerminated
from actorkit.ids import PersistenceId
from actorkit.journal.identity import journal_id
from actorkit.journal.protocols import RunNote
from actorkit.persistence.actor import PersistentActor
from actorkit.persistence.calls import NOWHERE, Call
from actorkit.persistence.commands import command, query
from actorkit.persistence.declaration import entity_type_of
from actorkit.persistence.housekeeping import delete_if_possible
from actorkit.serialization.encoding import CONTENT_MAX_BYTES
from actorkit.serialization.signatures import Signature
from actorkit.workflow.causes import encode_cause
from actorkit.workflow.failures import KEEPS_INTERRUPTING
from actorkit.workflow.identity import first_seed, key_scope, next_seed
from actorkit.workflow.observing import run_continues, run_ended
from actorkit.workflow.outcomes import REWOUND, StepOutcome, encode_outcomes, rejection_as_stored
from actorkit.workflow.parts import ChannelParts, Cut
from actorkit.workflow.state import (
    PIECE_BYTES,
    RULES,
    Attempts,
    Began,
    Beginning,
    Committed,
    Ended,
    Heard,
    NotUndone,
    PartsPublished,
    PendingSignal,
    Phase,
    Rewound,
    RunHeld,
    RunState,
    Signalled,
    Superseded,
    Told,
    Waits,
)
from actorkit.workflow.texts import storable

if TYPE_CHECKING:
    from actorkit.persistence.entity import Entity
    from actorkit.persistence.features import JournalFeatures

__all__ = [
    "GIVEN_MAX_BYTES",
    "HANDLERS",
    "TOO_LONG",
    "Activity",
    "Advance",
    "Began",
    "Beginning",
    "CancelledBefore",
    "Ended",
    "Expiry",
    "HistorySummary",
    "Late",
    "NotUndone",
    "Phase",
    "RunEntity",
    "RunHeld",
    "RunStatus",
    "Told",
    "Waits",
    "summary_of",
]

GIVEN_MAX_BYTES: Final = CONTENT_MAX_BYTES - 1_000
"""The most that arguments, a signal or a result take: they stand in events, with a little beside them."""
TOO_LONG: Final = "its history has grown too long"
_SIGNALS_MAX: Final = 1_000
_SIGNAL_EXTRA_BYTES: Final = 100
_WATCHERS_MAX: Final = 1_000
"""Further parents find the end of a run by polling."""
_LISTED_MAX: Final = 1_000
_RECORDS_PER_EVENT: Final = 100
_STEP_MAX_CHARS: Final = 256
_CHECKPOINTS_PER_KEEP: Final = 16
"""A run that begins anew more often keeps its earlier histories for up to a sixteenth longer than ``keep``."""
_VERSIONS_BELOW, _VERSIONS_ABOVE = 64, 8
"""How far a workflow's version may have changed since a call of it was stored."""
_EPOCH_UTC: Final = datetime(1970, 1, 1, tzinfo=UTC)


class Late(Rejected, code="actorkit.run-late", remembered=False):
    """Another node is executing the run."""


class CancelledBefore(Rejected, code="actorkit.run-cancelled-before", remembered=False):
    """The run was cancelled before its decision, which does not hold."""


class Activity(msgspec.Struct, frozen=True):
    """What a run is doing. The fields are those of ``RunStatus``."""

    step: str = ""
    attempt: int = 0
    error: str = ""
    why: str = ""
    waiting_for: tuple[str, ...] = ()
    failures: int = 0
    """The number of failed attempts of the step."""


class LiveRun(Protocol):
    """A run in this node's memory. It is ahead of its history."""

    is_live: bool
    """False during its replay, and after its last save."""
    last_phase: str
    """``DONE`` or ``REFUSED`` once the function and its compensations have ended; empty until then."""

    def hear(self, signal: PendingSignal) -> None:
        """Takes a signal that is not durable yet."""
        ...

    def activity(self) -> Activity: ...

    def compensations(self) -> dict[str, str]:
        """The names of the pending compensations, by step, oldest first."""
        ...


class Advance(msgspec.Struct, frozen=True):
    """The progress of a run since its last save."""

    began_at: int
    after: bytes
    """The digest of all outcomes that were stored before, as ``chained`` gives it."""
    phase: str
    """``DONE`` for any end."""
    activity: Activity
    count: int = 0
    outcomes: bytes = b""
    """The ``count`` new outcomes, as a MessagePack array."""
    heard: tuple[int, ...] = ()
    """The signals among them."""
    committed_after: int | None = None
    waits: tuple[tuple[str, bytes], ...] = ()
    """The signals that it waits for, each with what it has to be about."""
    attempts: tuple[Attempts, ...] = ()
    compensations: tuple[tuple[str, str], ...] = ()
    channels: tuple[ChannelParts, ...] = ()
    """The parts that it has published."""
    wake_us: int = 0
    """The time at which a run that leaves memory is woken; 0: at none."""
    children: tuple[str, ...] = ()
    """The runs whose end wakes it."""
    result: bytes = b""
    refusal: bytes = b""
    not_undone: tuple[tuple[str, str], ...] = ()
    again: Beginning | None = None
    checksums: tuple[int, ...] = ()
    """The checksums of the ``heard`` signals."""


class HistorySummary(msgspec.Struct, frozen=True):
    """The state of a run beside its outcomes."""

    began_at: int
    """The sequence of the event that its history begins with."""
    version: int
    """The entity's version."""
    told: int
    chain: bytes
    """The digest of all outcomes."""
    committed: bool
    waits: tuple[tuple[str, bytes], ...]
    published: int
    said: int
    signals: tuple[PendingSignal, ...]
    is_over: bool
    rules: int = 1
    extended_at: int = 0
    rewinds: tuple[int, ...] = ()
    channels: dict[str, tuple[int, int]] = {}
    """``published`` and ``said`` of each named channel."""
    cuts: tuple[Cut, ...] = ()
    signalled: int = 0
    """The number of the newest signal."""
    removals: int = 0
    """The number of runs of this id that retention had removed before."""


class RunStatus(msgspec.Struct, frozen=True):
    """The phase of a run, and what the run is doing."""

    phase: str
    """`running`, `waiting`, `held`, `done`, `refused` or `stuck`; empty if it was never started, or was removed."""
    why: str
    """Why the run is not progressing, or why it was rejected, in words."""
    waits: dict[str, str]
    """The signals that the run waits for, each with the digest of its `about` value, which may be empty."""
    step: str = ""
    """The current step, such as `charge` or `Wallet.hold`. Among concurrent steps, a failing one is shown."""
    attempt: int = 0
    """The current attempt of that step, from 1; between two attempts, the one that has failed."""
    error: str = ""
    """The last error of that step."""
    waiting_for: tuple[str, ...] = ()
    """The signals, runs and timer that the run waits for, for people: ``signal Approval about 'o-17'``."""


class Expiry(msgspec.Struct, frozen=True):
    """What retention has to know of a finished run before it has the run delete itself."""

    deleted_at: int = 0
    """The sequence of the deletion; 0: the run is still there."""
    parents: tuple[str, ...] = ()
    """The runs that may still want its result."""
    removals: int | None = None
    """The number of removed runs of this id with which it began, if that is known."""


def summary_of(state: RunState, version: int) -> HistorySummary:
    """Returns what a replay needs to know about a run in this state."""
    return HistorySummary(
        state.began_at,
        version,
        state.told,
        state.chain,
        state.committed,
        state.waits,
        state.published,
        state.said,
        tuple(state.signals),
        not state.phase or state.is_over,
        state.rules,
        state.extended_at,
        state.rewinds,
        dict(state.channels),
        state.cuts,
        state.signalled,
        state.removals or 0,
    )


def _is_absent(state: RunState) -> bool:
    return not state.phase


class RunEntity(
    PersistentActor[
        RunState,
        Began
        | Told
        | Rewound
        | Committed
        | Superseded
        | Signalled
        | Heard
        | Waits
        | PartsPublished
        | RunHeld
        | NotUndone
        | Ended,
    ]
):
    """One run. Each workflow has a subclass of its own, named as the workflow is."""

    workflow: ClassVar[Any] = None
    __size_is_limited__ = False  # results of steps that have run must be stored, however many arrive at once
    __is_absent__: ClassVar[Any] = staticmethod(_is_absent)

    # ------------------------------------------------------------------------------------------------ asked by anybody

    @command
    def start(self, beginning: Beginning) -> bool:
        """Starts the run unless it has started, and returns True if it has ended.

        Raises ``Rejected`` if it was started with other arguments.
        """
        state = self.state
        if not state.phase:
            self._begin(beginning)
        elif not _has_digest(self.workflow, beginning, (state.next or state).digest):
            raise Rejected(
                f"Run {self._entity.pid} was started before with other arguments. Use a new id for a new run."
            )
        return state.is_over

    @command
    def replace(self, beginning: Beginning) -> None:
        """Restarts the run. A run in progress is cancelled first, or finishes first if it has committed."""
        state = self.state
        if not state.phase or state.is_over:
            self._begin(beginning)
            return
        repeated, cause = state.next is not None, encode_cause(self.context.caused())
        self.emit(Superseded(beginning.version, beginning.arguments, beginning.digest, repeated, cause))
        if not state.committed and not _has_cancel(state.signals):
            self._add_signal()
        self._wake()

    @command
    def signal(self, name: str, value: bytes, about: bytes) -> None:
        """Stores a signal. Raises ``Rejected`` if the run has ended, or waits for a decision about something else."""
        state = self.state
        self._check_under_way()
        for_next = state.next is not None
        self._check_not_ending(Phase.DONE, Phase.REFUSED)
        if not for_next and self._waits_about_others(name, about):
            raise Rejected(
                f"Run {self._entity.pid} waits for {name} about something else. Check its status(), and send the "
                "signal with the current value of about=."
            )
        pending = state.next_signals if for_next else state.signals
        if len(pending) >= _SIGNALS_MAX:
            raise Rejected(
                f"Run {self._entity.pid} already has {_SIGNALS_MAX} pending signals. Send this one again later."
            )
        pending_bytes = sum(len(each.name) + len(each.value) + _SIGNAL_EXTRA_BYTES for each in pending)
        if pending and pending_bytes + len(value) > GIVEN_MAX_BYTES:
            raise Rejected(
                f"The pending signals of run {self._entity.pid} would exceed {GIVEN_MAX_BYTES} bytes. Send this one "
                "again later."
            )
        self._add_signal(name, value, about, for_next=for_next)
        if not for_next:
            self._wake()

    @command
    def cancel(self) -> None:
        """Cancels the run. Raises ``Rejected`` if it has ended or committed."""
        state = self.state
        self._check_under_way()
        for_next = state.next is not None
        if state.committed and not for_next:
            raise Rejected(f"Run {self._entity.pid} has committed, so it cannot be cancelled any more.")
        if not _has_cancel(state.next_signals if for_next else state.signals):
            self._check_not_ending(Phase.DONE)
            self._add_signal(for_next=for_next)
        self._wake()

    @command
    def terminate(self, reason: str) -> list[str]:
        """Ends the run without running its code. Returns the compensations that did not run, newest first."""
        self._check_under_way()
        live = self._live()
        pending = list((self.state.compensations if live is None else live.compensations()).items())[::-1]
        for step, compensation in pending[:_LISTED_MAX]:
            self.emit(NotUndone(step, f"{compensation} did not run"))
        why = ": ".join(filter(None, ("the run was terminated", storable(reason))))
        self._wake_watchers()
        self.emit(Ended(b"", rejection_as_stored(RunTerminated(why)), terminated=True))
        step = "" if live is None else live.activity().step[:_STEP_MAX_CHARS]
        self.context.note = RunNote(self.state.phase, False, step, 0, storable(self.state.why))
        listed = [f"{compensation} for {step}" for step, compensation in pending[:_LISTED_MAX]]
        return listed if len(pending) <= _LISTED_MAX else [*listed, f"and {len(pending) - _LISTED_MAX} more"]

    @command
    def rewind(
        self,
        began_at: int,
        after: bytes,
        keep: int,
        signals: tuple[PendingSignal, ...],
        cuts: tuple[Cut, ...] = (),
        returns_permits: bool = False,
    ) -> None:
        """Drops all but ``keep`` outcomes of a held run, as ``rewinding`` has planned it for the history ``after``."""
        state = self.state
        self._check_under_way()
        if state.phase != Phase.HELD:
            raise Rejected(f"Run {self._entity.pid} is {state.phase}, and only a held run can be rewound.")
        if (began_at, after) != (state.began_at, state.chain):
            raise Rejected(
                f"The history of run {self._entity.pid} has changed meanwhile. Check its status, and rewind again."
            )
        cuts = tuple(msgspec.structs.replace(cut, at=self.version) for cut in cuts)
        # Limits know an execution by its seed, so all tickets of the old seed are void, even those under way.
        seed = 0
        if returns_permits:
            self._void_tickets()
            seed = self._random_seed()
        self.emit(Rewound(keep, signals, cuts=cuts, seed=seed))
        if returns_permits:
            outcome = StepOutcome(REWOUND, 0, b"", self.context.now_us, msgspec.msgpack.encode(seed))
            self.emit(Told(1, encode_outcomes([outcome]), RULES))
        self._wake()

    @command
    def go_on(self) -> None:
        """Wakes the run: a timer is due, a child has ended, or an operator retries a held run."""
        state = self.state
        if state.phase == Phase.HELD and state.why.startswith(TOO_LONG):
            self.emit(Told(0, b"", RULES, extends=True))
        if state.phase and not state.is_over:
            self._wake()

    @command
    def watch(self, parent: str) -> None:
        """Wakes the run ``parent`` when this one has ended."""
        state = self.state
        if not state.phase or state.is_over:
            self._send(parent, "go_on")
            self._stay_removed()
        elif parent not in state.watchers and len(state.watchers) < _WATCHERS_MAX:
            self.emit(Heard(0, parent))

    @command
    def observe(self, observer: str, seed: int, probe: int, cancel: bool) -> None:
        """Sends ``run_ended`` to a schedule or a limit when the run has ended, or the execution with ``seed`` has.

        If the run goes on, a ``probe`` is answered with ``run_continues``, and ``cancel`` cancels it if possible.
        """
        if not self._is_observed(observer, seed):
            return
        if probe:
            self.send(run_continues(observer, self._entity.stream, probe))
        if cancel and not self.state.committed and not _has_cancel(self.state.signals):
            self._add_signal()
            self._wake()

    @command
    def grant(self, observer: str, seed: int, name: str, value: bytes) -> None:
        """Stores the signal by which a limit grants a permit. Unlike ``signal``, it is never rejected."""
        if self._is_observed(observer, seed):
            self._add_signal(name, value)
            self._wake()

    @command
    def revoke(self, name: str, value: bytes) -> None:
        """Drops a grant that arrived after the function had stopped waiting for it."""
        for signal in self.state.signals:
            if (signal.name, signal.value) == (name, value):
                self.emit(Heard(signal.number))

    @query
    def expirable(self, ended_us: int) -> Expiry | None:
        """``None`` if the run that ended at this time has restarted or is gone."""
        state = self.state
        return Expiry(0, tuple(state.parents), state.removals) if self._has_ended_by(ended_us) else None

    @command
    def expire(self, ended_us: int, ended_parents: tuple[str, ...], removals: int | None = None) -> Expiry:
        """Deletes the run that ended at this time, unless it has restarted or has other parents than these.

        ``removals`` is the journal's count for this id, which includes this run.
        """
        if not self._has_ended_by(ended_us) or not set(self.state.parents).issubset(ended_parents):
            return Expiry()
        self.delete()
        cast("Entity", self._entity).removals = removals
        return Expiry(deleted_at=self.version)

    @query
    def status(self) -> RunStatus:
        state = self.state
        live = None if state.is_over else self._live()
        if live is not None and state.phase == Phase.RUNNING:
            now = live.activity()
        else:
            now = Activity(state.step, state.attempt, state.error, state.why, state.waiting_for)
        why = now.why
        if state.phase == Phase.HELD and _has_cancel(state.signals):
            why += "; the run was cancelled, which takes effect once it is no longer held"
        waits = {name: about.hex() for name, about in state.waits}
        return RunStatus(state.phase, why, waits, now.step, now.attempt, now.error, now.waiting_for)

    @query
    def ending(self) -> tuple[bytes, bytes] | None:
        """The run's result and refusal, one of which is empty; ``None``: it has not ended."""
        state = self.state
        self._check_exists()
        return (state.result, state.refusal) if state.is_over else None

    # ----------------------------------------------------------------------------------------- asked by whoever runs it

    @query
    def situation(self) -> HistorySummary:
        return summary_of(self.state, self.version)

    @command
    def advance(self, to: Advance) -> bool:
        """Stores the progress of the run. Returns True if the run has more to do, although it is being passivated.

        Raises ``Late`` if another node was first.
        """
        state, now = self.state, to.activity
        if (to.began_at, to.after) != (state.began_at, state.chain) or state.is_over:
            raise Late("Another node is executing this run.")
        if to.heard or state.signals:
            self._check_signals(to)
        self._store_progress(to)
        step = now.step[:_STEP_MAX_CHARS]
        rests = to.phase == Phase.WAITING
        if to.waits != state.waits or rests or (state.phase, to.phase) == (Phase.HELD, Phase.RUNNING):
            self.emit(Waits(to.waits, rests, now.waiting_for, step, to.wake_us))
        if to.again is not None and state.next is None:
            # Whoever starts it again gives the arguments that it was started with.
            self._begin(to.again, first_digest=state.digest)
            return True
        if to.phase == Phase.HELD and (state.phase, state.why) != (Phase.HELD, now.why):
            self.emit(RunHeld(now.why, step, now.attempt, now.error))
        phase = to.phase
        if to.result or to.refusal or to.again is not None:
            if self._end(to):
                return True
            phase = state.phase
        elif rests and any(map(self._is_awaited, state.signals)):
            phase = Phase.RUNNING
        if to.wake_us:
            self.remind("go on", self.go_on(), at=_EPOCH_UTC + timedelta(microseconds=to.wake_us))
        for child in to.children:
            # Sent with this decision, so the wake-up cannot arrive before the run rests.
            self._send(child, "watch", self._entity.stream)
        why = f"waits for {', '.join(now.waiting_for)}" if rests else state.why or now.why or now.error
        is_active = phase == Phase.RUNNING or (phase == Phase.HELD and not now.why.startswith(KEEPS_INTERRUPTING))
        self.context.note = RunNote(phase, is_active, step, now.failures, storable(why))
        return phase != to.phase and phase == Phase.RUNNING

    def _has_ended_by(self, ended_us: int) -> bool:
        return self.state.phase in (Phase.DONE, Phase.REFUSED) and self.state.began_us <= ended_us

    def _check_signals(self, to: Advance) -> None:
        """Raises ``Late`` if the function has heard a signal that was lost, and ``CancelledBefore``."""
        state = self.state
        pending = {signal.number: signal for signal in state.signals}
        for number, checksum in zip(to.heard, to.checksums, strict=False):
            # A grant that is not pending may have been revoked.
            signal = pending.pop(number, None)
            if number > state.signalled or (signal is not None and signal.checksum != checksum):
                raise Late("The run has received a signal that was not stored.")
        keeps_steps = to.committed_after is not None or to.result or to.again is not None
        if keeps_steps and not state.committed and _has_cancel(pending.values()):
            raise CancelledBefore

    def _store_progress(self, to: Advance) -> None:
        state = self.state
        if to.committed_after is not None and not state.committed:
            self.emit(Committed(to.committed_after))
        # An outcome may be as large as an event, and has a name beside it.
        for start in range(0, len(to.outcomes), PIECE_BYTES):
            end = start + PIECE_BYTES
            self.emit(Told(to.count if end >= len(to.outcomes) else 0, to.outcomes[start:end], RULES))
        for start in range(0, max(len(to.attempts), len(to.compensations)), _RECORDS_PER_EVENT):
            piece = slice(start, start + _RECORDS_PER_EVENT)
            self.emit(Told(0, b"", RULES, to.attempts[piece], to.compensations[piece]))
        for number in to.heard:
            self.emit(Heard(number))
        for each in to.channels:
            for n, parts in enumerate(_in_pieces(each.parts)):
                said, marks = (0, ()) if n else (each.said, each.marks)
                if each.channel:
                    first, _ = state.channels.get(each.channel, (0, 0))
                    self.emit(PartsPublished(first, (), 0, each.channel, parts, said, marks))
                else:
                    self.emit(PartsPublished(state.published, parts, said, marks=marks))

    def _end(self, to: Advance) -> bool:
        """Ends the run. True: its replacement has begun."""
        for step, why in to.not_undone:
            self.emit(NotUndone(step, why))
        replacement = self.state.next
        if replacement is None:
            self._wake_watchers()
            self.emit(Ended(to.result, to.refusal))
            return False
        refusal = to.refusal if to.again is None else rejection_as_stored(RunCancelled("the run was replaced"))
        self.emit(Ended(to.result, refusal))
        self._begin(replacement, self.state.next_cause)
        return True

    def _waits_about_others(self, name: str, about: bytes) -> bool:
        """True if the run waits for signals of this type, and all of them are about something else."""
        state = self.state
        expected = {expected for waits, expected in state.waits if waits == name}
        if not expected or not expected.isdisjoint((b"", about)):
            return False
        # The stored waits are out of date if a timer or an earlier signal is about to end one of them.
        is_due = 0 < state.wake_us <= self.context.now_us
        return not is_due and not any(signal.name == name and signal.about in expected for signal in state.signals)

    def _is_awaited(self, signal: PendingSignal) -> bool:
        return not signal.name or any(
            name == signal.name and about in (b"", signal.about) for name, about in self.state.waits
        )

    def _begin(self, beginning: Beginning, cause: bytes | None = None, *, first_digest: bytes = b"") -> None:
        cause = encode_cause(self.context.caused()) if cause is None else cause
        entity, state = cast("Entity", self._entity), self.state
        services, is_first = entity.services, not state.phase
        version, arguments, digest = beginning.version, beginning.arguments, beginning.digest
        if version > 1:
            version = services.run_version(self.workflow.name, self.workflow.version, version)
        sent_digest = digest if version < beginning.version else b""
        removals = entity.removals if is_first else state.removals
        if not is_first:
            self._void_tickets()
            seed = next_seed(state.began_seed or state.seed, b"" if first_digest else digest)
        elif removals is None:
            seed = self._random_seed()
        else:
            seed = first_seed(journal_id(services.store), entity.stream, removals)
        parent = self._prepare_retention()
        uses_retention = self.context.feature is not None or services.features.was_used("retention")
        salted = uses_retention if removals is None else removals > 0
        at, now_us = self.version + 1, self.context.now_us
        scope = key_scope(at, seed, is_first_of_id=is_first and not salted)
        if scope and services.has_old_owners():
            scope = ""
        start = version, arguments, first_digest or digest, seed, at, now_us
        self.emit(Began(*start, RULES, cause, salted, parent, sent_digest, removals, scope))
        self._wake()

    def _void_tickets(self) -> None:
        """Tells limits that the current execution has ended."""
        for observer, observed in self.state.observers.items():
            if observed:
                self.send(run_ended(observer, self._entity.stream, observed))

    def _random_seed(self) -> int:
        return int(self.context.new_id()[:16], 16) >> 1

    def _add_signal(self, name: str = "", value: bytes = b"", about: bytes = b"", *, for_next: bool = False) -> None:
        """Stores a signal, or by default a cancellation."""
        self.emit(Signalled(name, value, about, self.context.now_us, for_next))
        if not for_next and (drive := self._drive()) is not None:
            drive.hear(self.state.signals[-1])

    def _prepare_retention(self) -> str:
        """Writes the checkpoint behind which earlier histories are removed. Returns the new history's ``parent``."""
        decision, keep, features = self.context, self.__keep__, self._features
        if keep is None or not features.may_try("retention"):
            return ""
        # Release 0.1.1 cannot read a checkpoint and ignores a salt, so it must be locked out first.
        decision.feature = "retention"
        period_us = keep // timedelta(microseconds=_CHECKPOINTS_PER_KEEP)
        if self.state.phase and self.state.began_us // period_us != decision.now_us // period_us:
            self.__checkpoint__()
        trace = decision.call.trace
        return trace.causation if decision.call.key is not None and decision.call.fence is not None else ""

    def _stay_removed(self) -> None:
        """Has retention remove the record that answering a message leaves, if the run is not there."""
        if not self.state.phase and self.__keep__ is not None:
            delete_if_possible(self)

    @property
    def _features(self) -> JournalFeatures:
        return cast("Entity", self._entity).services.features

    def _wake(self) -> None:
        self.context.note = RunNote(Phase.RUNNING, active=True)

    def _wake_watchers(self) -> None:
        for parent in self.state.watchers:
            self._send(parent, "go_on")
        for observer, seed in self.state.observers.items():
            self.send(run_ended(observer, self._entity.stream, seed))

    def _is_observed(self, observer: str, seed: int) -> bool:
        """Registers an observer. False: the observed execution has ended, and the observer is notified now."""
        state = self.state
        if not state.phase or state.is_over or seed not in (0, state.seed):
            self.send(run_ended(observer, self._entity.stream, seed))
            self._stay_removed()
            return False
        if observer not in state.observers and len(state.observers) < _WATCHERS_MAX:
            self.emit(Heard(0, observer=observer, seed=seed))
        return True

    def _send(self, run: str, handler: str, *args: object) -> None:
        self.send(Call(NOWHERE, PersistenceId.parse(run), HANDLERS[handler], args))

    def _live(self) -> LiveRun | None:
        drive = self._drive()
        return drive if drive is not None and drive.is_live else None

    def _drive(self) -> LiveRun | None:
        entity = cast("Entity", self._entity)
        return cast("LiveRun | None", entity.services.live_run(entity.stream))

    def _check_exists(self) -> None:
        if not self.state.phase:
            may_be_removed = self.__keep__ is not None or self._features.was_used("retention")
            removed = ", or it has finished and retention has removed it" if may_be_removed else ""
            raise Rejected(f"There is no run of this id: {self._entity.pid} was never started{removed}.")

    def _check_under_way(self) -> None:
        self._check_exists()
        if self.state.is_over:
            raise Rejected(f"Run {self._entity.pid} has already finished (phase: {self.state.phase}).")

    def _check_not_ending(self, *phases: str) -> None:
        """Raises ``Rejected`` if the function has ended in one of these phases, although that is not stored yet."""
        drive = self._drive()
        if drive is not None and drive.last_phase in phases and self.state.next is None:
            raise Rejected(f"Run {self._entity.pid} has already finished (phase: {drive.last_phase}).")


def _has_digest(workflow: Any, beginning: Beginning, stored: bytes) -> bool:
    return stored == beginning.digest or stored in _earlier_digests(workflow.signature, beginning)


def _earlier_digests(signature: Signature, beginning: Beginning) -> Iterable[bytes]:
    try:
        return signature.earlier_digests(signature.decode(beginning.arguments))
    except TypeError:  # the arguments are those of another version of the workflow
        return ()


def _earlier_beginnings(name: str, bound: tuple[Beginning, ...]) -> Iterator[tuple[Beginning]]:
    """The arguments that the same ``start`` or ``replace`` of the workflow with this name had in other releases.

    Those may have had another version, other defaults, or fewer parameters.
    """
    (beginning,) = bound
    own = beginning.version
    versions = dict.fromkeys([*range(own, max(own - _VERSIONS_BELOW, 0), -1), 1, *range(own, own + _VERSIONS_ABOVE)])
    for runs in RunEntity.__subclasses__():
        if getattr(runs.workflow, "name", None) == name:
            signature = runs.workflow.signature
            digests = [beginning.digest, *_earlier_digests(signature, beginning)]
            for each in product(versions, _shorter_arguments(signature, beginning), digests):
                yield (Beginning(*each),)


def _shorter_arguments(signature: Signature, beginning: Beginning) -> Iterator[bytes]:
    """The arguments, and then the same without more and more of the last ones, while those have their defaults."""
    yield beginning.arguments
    with suppress(TypeError, msgspec.MsgspecError):
        members = msgspec.msgpack.decode(beginning.arguments, type=dict[str, msgspec.Raw])
        while members:
            members.popitem()
            arguments = msgspec.msgpack.encode(members)
            if signature.digest(signature.decode(arguments)) != beginning.digest:
                return
            yield arguments


HANDLERS: Final = entity_type_of(RunEntity).handlers
"""The commands and queries of every run, by name."""
HANDLERS["start"].signature.earlier_arguments = _earlier_beginnings
HANDLERS["replace"].signature.earlier_arguments = _earlier_beginnings


def _has_cancel(signals: Iterable[PendingSignal]) -> bool:
    return not all(signal.name for signal in signals)


def _in_pieces(parts: tuple[bytes, ...]) -> Iterator[tuple[bytes, ...]]:
    """Parts as they fit into events."""
    piece: list[bytes] = []
    size = 0
    for part in parts:
        if piece and size + len(part) > PIECE_BYTES:
            yield tuple(piece)
            piece, size = [], 0
        piece.append(part)
        size += len(part) + 2  # with the part's header
    if piece:
        yield tuple(piece)
