"""History: the entity that is one run of a workflow, and the truth about it.

It decides like any other: whether the run begins, which outcomes come next, whether it can still be cancelled. Whoever
runs the body (``runner``) only proposes, and says after which outcome: so of two that run the same body, as after a
pause, one finds out that it is late, and nothing is stored twice.
"""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from hashlib import blake2b
from typing import Any, ClassVar, Final

import msgspec

from actorkit.errors import Rejected
from actorkit.journal.protocols import RunNote
from actorkit.persistence.actor import PersistentActor
from actorkit.persistence.commands import command, query
from actorkit.persistence.encoding import CONTENT_MAX_BYTES
from actorkit.persistence.events import Event, field
from actorkit.persistence.state import State, applies
from actorkit.workflow.outcomes import stored_refusal

__all__ = [
    "GIVEN_MAX_BYTES",
    "Advance",
    "Began",
    "Beginning",
    "CancelledBefore",
    "Ended",
    "Late",
    "PendingSignal",
    "Phase",
    "RunHistory",
    "RunStatus",
    "Situation",
    "Told",
    "chained",
]

GIVEN_MAX_BYTES: Final = CONTENT_MAX_BYTES - 1_000
"""The most that arguments, a signal or a result take: they stand in events, with a little beside them."""
_SIGNALS_MAX: Final = 1_000
_STEP_MAX_CHARS: Final = 256
_WHY_MAX_CHARS: Final = 1_000
_PIECE_BYTES: Final = 1 << 19
_EPOCH_UTC: Final = datetime(1970, 1, 1, tzinfo=UTC)


class Phase:
    """The phases of a run, as the table of runs has them."""

    RUNNING: Final = "running"
    WAITING: Final = "waiting"
    """The run waits for a signal or a timer, and is in no node's memory."""
    HELD: Final = "held"
    """The code has failed, or does not fit what has happened: it goes on with the next release, or ``retry``."""
    DONE: Final = "done"
    REFUSED: Final = "refused"
    """The run was refused or cancelled, and its steps are undone."""
    STUCK: Final = "stuck"
    """The run was refused, and a step could not be undone: a person has to look at it."""


class Late(Rejected, code="actorkit.run-late", remembered=False):
    """Somebody else runs the body."""


class CancelledBefore(Rejected, code="actorkit.run-cancelled-before", remembered=False):
    """The run was cancelled before its decision, which does not hold."""


class Beginning(msgspec.Struct, frozen=True):
    """The version and the arguments that a run begins with."""

    version: int
    arguments: bytes
    digest: bytes


class PendingSignal(msgspec.Struct, frozen=True):
    """A signal that the body has not heard."""

    number: int
    name: str
    """Empty: the run is to end."""
    value: bytes
    about: bytes


class Advance(msgspec.Struct, frozen=True):
    """The progress of a run since the last time."""

    after: bytes
    """The digest of all outcomes that were stored before, as ``chained`` gives it."""
    phase: str
    count: int = 0
    outcomes: bytes = b""
    """The ``count`` new outcomes, as a MessagePack array."""
    heard: tuple[int, ...] = ()
    """The signals among them."""
    committed: bool = False
    waits: tuple[tuple[str, bytes], ...] = ()
    """The signals that it waits for, each with what it has to be about."""
    step: str = ""
    tries: int = 0
    why: str = ""
    wake_us: int = 0
    """The time of the next timer of a run that leaves memory; 0: it has none."""
    result: bytes = b""
    refusal: bytes = b""
    not_undone: tuple[tuple[str, str], ...] = ()
    parts: tuple[bytes, ...] = ()
    """The parts that it has published."""
    said: int = 0
    """The number of these parts that the body itself has published."""
    again: Beginning | None = None


class Situation(msgspec.Struct, frozen=True):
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


class RunStatus(msgspec.Struct, frozen=True):
    """The phase of a run, and the signals that it waits for."""

    phase: str
    """``running``, ``waiting``, ``held``, ``done``, ``refused`` or ``stuck``; empty: it was never started."""
    why: str
    """The reason why the run does not go on, or was refused; for people."""
    waits: dict[str, str]
    """The signals that it waits for, each with the digest of what it has to be about; that may be empty."""


class Began(Event):
    """A history begins."""

    version: int
    arguments: bytes
    digest: bytes
    seed: int
    at: int
    """The event's own sequence."""
    now_us: int


class Told(Event):
    """The body was told something."""

    count: int
    """The number of outcomes; 0: their bytes continue in the next event."""
    outcomes: bytes


class Committed(Event):
    """The run has committed: there is no way back."""


class Superseded(Event):
    """The run is to begin anew, with other arguments, when it has ended."""

    version: int
    arguments: bytes
    digest: bytes


class Signalled(Event):
    """Somebody has sent a signal."""

    name: str
    value: bytes
    about: bytes


class Heard(Event):
    """The body was told a signal."""

    number: int


class Waits(Event):
    """The run waits for these signals."""

    signals: tuple[tuple[str, bytes], ...]
    rests: bool
    """True if the run does nothing but wait."""


class PartsPublished(Event, name="Published"):
    """The run has published parts before its end."""

    first: int
    """The offset of the first part."""
    parts: tuple[bytes, ...]
    said: int
    """The number of parts from the body itself, which publishes them again when it is replayed."""


class RunHeld(Event, name="Held"):
    """The run cannot go on with this code."""

    why: str


class NotUndone(Event):
    """Something that it has done could not be undone."""

    step: str
    why: str


class Ended(Event):
    """The run has returned, or was refused."""

    result: bytes
    refusal: bytes


class RunState(State):
    phase: str = ""
    why: str = ""
    digest: bytes = b""
    began_at: int = 0
    told: int = 0
    chain: bytes = b""
    committed: bool = False
    signalled: int = 0
    signals: list[PendingSignal] = field(default_factory=list[PendingSignal])
    waits: tuple[tuple[str, bytes], ...] = ()
    not_undone: int = 0
    published: int = 0
    said: int = 0
    next: Beginning | None = None
    """The next beginning, for when the run has ended."""
    result: bytes = b""
    refusal: bytes = b""

    @applies(Began)
    def begin(self, event: Began) -> None:
        self.phase, self.began_at, self.told, self.chain = Phase.RUNNING, event.at, 0, b""
        self.committed, self.waits, self.said = False, (), 0
        self.digest, self.next = event.digest, None
        self.result = self.refusal = b""
        self.why, self.not_undone = "", 0

    @applies(Told)
    def tell(self, event: Told) -> None:
        self.phase, self.why = Phase.RUNNING, ""
        self.told += event.count
        self.chain = chained(self.chain, event.outcomes)

    @applies(Superseded)
    def supersede(self, event: Superseded) -> None:
        self.next = Beginning(event.version, event.arguments, event.digest)

    @applies(Committed)
    def commit(self, _: Committed) -> None:
        self.committed = True

    @applies(Signalled)
    def signal(self, event: Signalled) -> None:
        self.phase = Phase.RUNNING
        self.signalled += 1
        self.signals.append(PendingSignal(self.signalled, event.name, event.value, event.about))

    @applies(Heard)
    def hear(self, event: Heard) -> None:
        self.signals = [signal for signal in self.signals if signal.number != event.number]

    @applies(Waits)
    def wait(self, event: Waits) -> None:
        self.waits = event.signals
        self.phase = Phase.WAITING if event.rests else Phase.RUNNING

    @applies(PartsPublished)
    def publish(self, event: PartsPublished) -> None:
        self.published += len(event.parts)
        self.said += event.said

    @applies(RunHeld)
    def hold(self, event: RunHeld) -> None:
        self.phase, self.why = Phase.HELD, event.why

    @applies(NotUndone)
    def leave(self, event: NotUndone) -> None:
        self.not_undone += 1
        self.why = "; ".join(filter(None, (self.why, f"{event.step} could not be undone: {event.why}")))

    @applies(Ended)
    def end(self, event: Ended) -> None:
        self.phase = Phase.DONE if not event.refusal else Phase.STUCK if self.not_undone else Phase.REFUSED
        if event.refusal:
            self.why = "; ".join(filter(None, (str(stored_refusal(event.refusal)), self.why)))
        else:
            self.why = ""
        self.result, self.refusal = event.result, event.refusal
        self.signals, self.waits = [], ()

    @property
    def is_over(self) -> bool:
        return self.phase in (Phase.DONE, Phase.REFUSED, Phase.STUCK)


class RunHistory(
    PersistentActor[
        RunState,
        Began
        | Told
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

    # ------------------------------------------------------------------------------------------------ asked by anybody

    @command
    def start(self, beginning: Beginning) -> bool:
        """Begins the run, unless it has begun with these arguments. True: it has ended. Raises ``Rejected`` where it
        has begun with others."""
        state = self.state
        if not state.phase:
            self._begin(beginning)
        elif state.digest != beginning.digest:
            raise Rejected("it was started before with other arguments: give another run another id")
        return state.is_over

    @command
    def replace(self, beginning: Beginning) -> None:
        """Begins the run anew. What is under way is cancelled first, or comes to its end where it cannot be."""
        state = self.state
        if not state.phase or state.is_over:
            self._begin(beginning)
            return
        self.emit(Superseded(beginning.version, beginning.arguments, beginning.digest))
        if not state.committed and all(signal.name for signal in state.signals):
            self.emit(Signalled("", b"", b""))
        self.context.note = RunNote(Phase.RUNNING, active=True)

    @command
    def signal(self, name: str, value: bytes, about: bytes) -> None:
        """Tells the run something. Raises ``Rejected`` if it has ended, or is to decide about something else."""
        state = self.state
        self._check_under_way()
        if any(waits == name and expected not in (b"", about) for waits, expected in state.waits):
            raise Rejected(f"it waits for {name} about something else than this: look at it again")
        if len(state.signals) >= _SIGNALS_MAX:
            raise Rejected(f"it has {_SIGNALS_MAX} signals that it has not looked at")
        self.emit(Signalled(name, value, about))
        self.context.note = RunNote(Phase.RUNNING, active=True)

    @command
    def cancel(self) -> None:
        """Has the run end, and what it has done undone. Raises ``Rejected`` if it has ended, or cannot go back."""
        self._check_under_way()
        if self.state.committed:
            raise Rejected("it has made its decision, and cannot be cancelled any more")
        if all(signal.name for signal in self.state.signals):
            self.emit(Signalled("", b"", b""))
        self.context.note = RunNote(Phase.RUNNING, active=True)

    @command
    def go_on(self) -> None:
        """Wakes the run: a timer is due, or somebody wants a held run to be tried again."""
        if self.state.phase and not self.state.is_over:
            self.context.note = RunNote(Phase.RUNNING, active=True)

    @query
    def status(self) -> RunStatus:
        state = self.state
        why = state.why
        if state.phase == Phase.HELD and not all(signal.name for signal in state.signals):
            why += "; it was cancelled, and hears of that once its code lets it go on"
        return RunStatus(state.phase, why, {name: about.hex() for name, about in state.waits})

    @query
    def ending(self) -> tuple[bytes, bytes] | None:
        """The run's result and refusal, one of which is empty; ``None``: it has not ended."""
        state = self.state
        if not state.phase:
            raise Rejected("there is no run of this id")
        return (state.result, state.refusal) if state.is_over else None

    # ----------------------------------------------------------------------------------------- asked by whoever runs it

    @query
    def situation(self) -> Situation:
        state = self.state
        return Situation(
            state.began_at,
            self.version,
            state.told,
            state.chain,
            state.committed,
            state.waits,
            state.published,
            state.said,
            tuple(state.signals),
            not state.phase or state.is_over,
        )

    @command
    def advance(self, to: Advance) -> bool:
        """Stores what the body was told, and what has come of it. True: it is to go on, though it leaves memory.

        Raises ``Late`` where somebody else was first.
        """
        state = self.state
        if to.after != state.chain or state.is_over:
            raise Late("somebody else runs it")
        if to.committed and not state.committed:
            if not all(signal.name for signal in state.signals):
                raise CancelledBefore
            self.emit(Committed())
        # An outcome may be as large as an event, and has a name beside it.
        for start in range(0, len(to.outcomes), _PIECE_BYTES):
            end = start + _PIECE_BYTES
            self.emit(Told(to.count if end >= len(to.outcomes) else 0, to.outcomes[start:end]))
        for number in to.heard:
            self.emit(Heard(number))
        if to.parts:
            for n, parts in enumerate(_in_pieces(to.parts)):
                self.emit(PartsPublished(state.published, parts, 0 if n else to.said))
        if to.waits != state.waits or to.phase == Phase.WAITING:
            self.emit(Waits(to.waits, to.phase == Phase.WAITING))
        if to.again is not None:
            # Whoever starts it again gives the arguments that it was started with.
            self._begin(msgspec.structs.replace(to.again, digest=state.digest))
            return True
        if to.phase == Phase.HELD and (state.phase, state.why) != (Phase.HELD, to.why):
            self.emit(RunHeld(to.why))
        for step, why in to.not_undone:
            self.emit(NotUndone(step, why))
        phase = to.phase
        if to.result or to.refusal:
            self.emit(Ended(to.result, to.refusal))
            if state.next is not None:
                self._begin(state.next)
                return True
            phase = state.phase
        elif phase == Phase.WAITING and any(map(self._is_awaited, state.signals)):
            phase = Phase.RUNNING
        if to.wake_us:
            self.remind("go on", self.go_on(), at=_EPOCH_UTC + timedelta(microseconds=to.wake_us))
        active = phase in (Phase.RUNNING, Phase.HELD)
        self.context.note = RunNote(
            phase, active, to.step[:_STEP_MAX_CHARS], to.tries, (to.why or state.why)[:_WHY_MAX_CHARS]
        )
        return phase != to.phase and phase == Phase.RUNNING

    def _is_awaited(self, signal: PendingSignal) -> bool:
        return not signal.name or any(
            name == signal.name and about in (b"", signal.about) for name, about in self.state.waits
        )

    def _begin(self, beginning: Beginning) -> None:
        seed = int(self.context.new_id()[:16], 16) >> 1
        self.emit(
            Began(beginning.version, beginning.arguments, beginning.digest, seed, self.version + 1, self.context.now_us)
        )
        self.context.note = RunNote(Phase.RUNNING, active=True)

    def _check_under_way(self) -> None:
        if not self.state.phase:
            raise Rejected("there is no run of this id")
        if self.state.is_over:
            raise Rejected(f"it has ended: it is {self.state.phase}")


def chained(chain: bytes, outcomes: bytes) -> bytes:
    """The digest of all outcomes up to these.

    A count would not do: two who run the body may have told it as many, and different ones.
    """
    for start in range(0, len(outcomes), _PIECE_BYTES):
        chain = blake2b(chain + outcomes[start : start + _PIECE_BYTES], digest_size=8).digest()
    return chain


def _in_pieces(parts: tuple[bytes, ...]) -> Iterator[tuple[bytes, ...]]:
    """Parts as they fit into events."""
    piece: list[bytes] = []
    for part in parts:
        if piece and sum(map(len, piece)) + len(part) > _PIECE_BYTES:
            yield tuple(piece)
            piece = []
        piece.append(part)
    if piece:
        yield tuple(piece)
