"""The stored form of a run: its events, and the state that they add up to.

Nodes of the previous release must be able to read a run that this release has written. They ignore unknown fields but
reject unknown events, so new facts are ``added`` fields of existing events. Only ``Rewound`` is an event of its own: a
node that ignored it would replay the dropped steps.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Final
from zlib import crc32

import msgspec

from actorkit.persistence.events import Event, added, field
from actorkit.persistence.state import State, applies
from actorkit.workflow.outcomes import decode_rejection
from actorkit.workflow.parts import Cut, Mark, with_cut

__all__ = [
    "PIECE_BYTES",
    "RULES",
    "Attempts",
    "Began",
    "Beginning",
    "Committed",
    "Ended",
    "Heard",
    "NotUndone",
    "PartsPublished",
    "PendingSignal",
    "Phase",
    "Rewound",
    "RunHeld",
    "RunState",
    "Signalled",
    "Superseded",
    "Told",
    "Waits",
    "chained",
]

RULES: Final = 3
"""The replay rules of new runs. Raise the number when the engine makes the same function ask for other steps.

1. An awaited child run is never cancelled, and its compensation gets the reply of ``start``. An async generator that
   the function drops is closed outside of the run.
2. An awaited child run is cancelled with its parent and compensated with its result. Async generators are closed in
   the run. ``as_completed`` refuses coroutines that have no order.
3. ``publish`` in the workflow function publishes, as ``Run.publish`` does. A closure that changes a variable of the
   workflow function holds the run.
"""
PIECE_BYTES: Final = 1 << 19
_WHY_MAX_CHARS: Final = 10_000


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


class Beginning(msgspec.Struct, frozen=True):
    """The version and the arguments that a run begins with."""

    version: int
    arguments: bytes
    digest: bytes


class PendingSignal(msgspec.Struct, frozen=True):
    """A signal that the workflow function has not consumed."""

    number: int
    name: str
    """Empty: the run is to end."""
    value: bytes
    about: bytes
    at_us: int = 0
    """The time when it was sent; 0 if the previous release stored it."""

    @property
    def checksum(self) -> int:
        return crc32(self.value, crc32(self.name.encode() + self.about))


class Attempts(msgspec.Struct, frozen=True):
    """The attempts of one step so far."""

    step: str
    failed: int
    interrupted: int
    """Attempts that a restart or a fail-over cut off."""
    running: bool
    """True if another attempt is about to start."""
    error: str


class Began(Event):
    """A history begins."""

    version: int
    arguments: bytes
    digest: bytes
    seed: int
    at: int
    """The event's own sequence."""
    now_us: int
    rules: int = added(default=1)
    cause: bytes = added(default=b"")
    """The context and the cause of the run, as ``causes.encode_cause`` writes them."""
    salted: bool = added(default=False)
    """True if the keys of its steps include ``seed``, so that they differ from those of a removed run of this id."""
    parent: str = added(default="")
    """The run that has started it, if the workflow has ``keep``."""
    sent_digest: bytes = added(default=b"")
    """Set if the caller has a higher version: the digest of ``arguments``, which may have newer parameters."""
    removals: int | None = added(default=None)
    """The number of runs of this id that retention had removed before, if that is known."""
    key_scope: str = added(default="")
    """If set, ``step_key()`` uses it in place of ``at`` and the salt. See ``identity``."""


class Told(Event):
    """The run has made progress: new outcomes, attempts or compensations."""

    count: int
    """The number of outcomes; 0: it has none, or their bytes continue in the next event."""
    outcomes: bytes
    rules: int = added(default=1)
    """The newest rules that the writing node knows."""
    attempts: tuple[Attempts, ...] = added(default=())
    compensations: tuple[tuple[str, str], ...] = added(default=())
    """Steps whose pending compensation has changed, each with its name; empty: none is pending any more."""
    extends: bool = added(default=False)
    """True if an operator has allowed the history to grow by ``outcomes_max`` again."""


class Rewound(Event):
    """An operator has dropped the newest outcomes."""

    keep: int
    """The number of outcomes that still count."""
    signals: tuple[PendingSignal, ...]
    """Signals among the dropped outcomes. They are pending again, under new numbers."""
    cuts: tuple[Cut, ...] = added(default=())
    """The channels that lose parts."""
    seed: int = added(default=0)
    """Not 0 if the run returns its permits: the seed under which it asks for them from now on."""


class Committed(Event):
    """The run has committed: there is no way back."""

    after: int = added(default=-1)
    """The number of outcomes before the commit; -1: unknown."""


class Superseded(Event):
    """The run is to restart with other arguments when it has ended."""

    version: int
    arguments: bytes
    digest: bytes
    repeated: bool = added(default=False)
    """True if it takes the place of an earlier replacement that has not begun."""
    cause: bytes = added(default=b"")
    """The ``cause`` of the replacement."""


class Signalled(Event):
    """A signal has arrived."""

    name: str
    value: bytes
    about: bytes
    at_us: int = added(default=0)
    for_next: bool = added(default=False)
    """True if the signal is for the run that replaces this one."""


class Heard(Event):
    """The function has consumed a signal, or (with number 0) another run has asked to be woken at the end."""

    number: int
    watcher: str = added(default="")
    observer: str = added(default="")
    """A schedule or a limit that is notified of the end."""
    seed: int = added(default=0)
    """Not 0 if the observer is also notified when the run begins anew."""


class Waits(Event):
    """The run waits for these signals."""

    signals: tuple[tuple[str, bytes], ...]
    rests: bool
    """True if the run does nothing but wait."""
    waiting_for: tuple[str, ...] = added(default=())
    """The signals, runs and timer that it waits for, for people."""
    step: str = added(default="")
    wake_us: int = added(default=0)


class PartsPublished(Event, name="Published"):
    """The run has published parts before its end."""

    first: int
    """The offset of the first part."""
    parts: tuple[bytes, ...]
    said: int
    """The number of parts from the body itself, which publishes them again when it is replayed."""
    channel: str = added(default="")
    """If set, ``parts`` and ``said`` are empty and the next two fields replace them, so older nodes skip the parts."""
    channel_parts: tuple[bytes, ...] = added(default=())
    channel_said: int = added(default=0)
    marks: tuple[Mark, ...] = added(default=())
    """They also cover the next events if the parts did not fit into this one."""


class RunHeld(Event, name="Held"):
    """The run cannot continue with this code."""

    why: str
    step: str = added(default="")
    attempt: int = added(default=0)
    error: str = added(default="")


class NotUndone(Event):
    """A step could not be compensated."""

    step: str
    why: str


class Ended(Event):
    """The run has returned, was rejected, or was terminated."""

    result: bytes
    refusal: bytes
    terminated: bool = added(default=False)


class RunState(State):
    phase: str = ""
    why: str = ""
    step: str = ""
    attempt: int = 0
    error: str = ""
    digest: bytes = b""
    began_at: int = 0
    began_us: int = 0
    rules: int = RULES
    told: int = 0
    extended_at: int = 0
    """The number of outcomes that do not count against ``outcomes_max``."""
    chain: bytes = b""
    rewinds: tuple[int, ...] = ()
    """For each rewind of this history, the number of outcomes that it kept."""
    committed: bool = False
    signalled: int = 0
    signals: list[PendingSignal] = field(default_factory=list[PendingSignal])
    waits: tuple[tuple[str, bytes], ...] = ()
    waiting_for: tuple[str, ...] = ()
    wake_us: int = 0
    compensations: dict[str, str] = field(default_factory=dict[str, str])
    watchers: list[str] = field(default_factory=list[str])
    """Runs that have left memory while they wait for this one."""
    observers: dict[str, int] = field(default_factory=dict[str, int])
    """The schedules and limits to notify of the end, each with the seed that it has asked about, or 0."""
    seed: int = 0
    began_seed: int = 0
    """The seed with which the history began. A rewind changes ``seed`` only."""
    removals: int | None = None
    parents: list[str] = field(default_factory=list[str])
    """The run that has started this one, and the watchers at its end. Retention keeps the result while they run."""
    not_undone: int = 0
    published: int = 0
    said: int = 0
    channels: dict[str, tuple[int, int]] = field(default_factory=dict[str, tuple[int, int]])
    """``published`` and ``said`` of each named channel."""
    cuts: tuple[Cut, ...] = ()
    """The cuts that rewinds have made in the channels, also in earlier histories."""
    next: Beginning | None = None
    """The next beginning, for when the run has ended."""
    next_cause: bytes = b""
    next_signals: list[PendingSignal] = field(default_factory=list[PendingSignal])
    result: bytes = b""
    refusal: bytes = b""

    @applies(Began)
    def begin(self, event: Began) -> None:
        self._run()
        self.began_at, self.rules, self.told, self.chain = event.at, event.rules, 0, b""
        self.committed, self.waits, self.said = False, (), 0
        self.began_us, self.began_seed, self.removals = event.now_us, event.seed, event.removals
        if event.parent:
            self.parents = [event.parent]
        self.channels = {channel: (published, 0) for channel, (published, _) in self.channels.items()}
        self.digest, self.next = event.digest, None
        self._reseed(event.seed)
        self.signals, self.next_signals = self.signals + self.next_signals, []
        self.result = self.refusal = b""
        self.not_undone, self.extended_at, self.rewinds, self.compensations = 0, 0, (), {}

    @applies(Told)
    def tell(self, event: Told) -> None:
        self._run()
        # A node adds outcomes only after the whole history has replayed under its rules, so those hold from then on.
        self.rules = min(self.rules, event.rules)
        self.told += event.count
        self.chain = chained(self.chain, event.outcomes)
        for step, compensation in event.compensations:
            if compensation:
                self.compensations[step] = compensation
            else:
                self.compensations.pop(step, None)
        if event.extends:
            self.extended_at = self.told

    @applies(Rewound)
    def rewind(self, event: Rewound) -> None:
        self._run()
        self.rewinds += (event.keep,)
        if event.seed:
            self._reseed(event.seed)
        for cut in event.cuts:
            self.cuts = with_cut(self.cuts, cut)
            if cut.channel:
                self.channels[cut.channel] = cut.offset, cut.said
            else:
                self.published, self.said = cut.offset, cut.said
        self.told, self.chain, self.waits = event.keep, chained(self.chain, b"rewound"), ()
        restored = [
            msgspec.structs.replace(signal, number=number)
            for number, signal in enumerate(event.signals, self.signalled + 1)
        ]
        self.signalled += len(restored)
        self.signals = restored + self.signals

    @applies(Superseded)
    def supersede(self, event: Superseded) -> None:
        self.next, self.next_signals = Beginning(event.version, event.arguments, event.digest), []
        self.next_cause = event.cause

    @applies(Committed)
    def commit(self, _: Committed) -> None:
        self.committed = True

    @applies(Signalled)
    def signal(self, event: Signalled) -> None:
        self.signalled += 1
        signal = PendingSignal(self.signalled, event.name, event.value, event.about, event.at_us)
        if event.for_next:
            self.next_signals.append(signal)
        else:
            self.phase = Phase.RUNNING
            self.signals.append(signal)

    @applies(Heard)
    def hear(self, event: Heard) -> None:
        if event.watcher:
            self.watchers.append(event.watcher)
        if event.observer:
            self.observers[event.observer] = event.seed
        self.signals = [signal for signal in self.signals if signal.number != event.number]
        self.next_signals = [signal for signal in self.next_signals if signal.number != event.number]

    @applies(Waits)
    def wait(self, event: Waits) -> None:
        self._run()
        self.waits, self.waiting_for, self.wake_us = event.signals, event.waiting_for, event.wake_us
        if event.rests:
            self.phase, self.step = Phase.WAITING, event.step

    @applies(PartsPublished)
    def publish(self, event: PartsPublished) -> None:
        # ``first`` is beyond the end if the writing node is of a release that ignores cuts.
        if event.channel:
            _, said = self.channels.get(event.channel, (0, 0))
            self.channels[event.channel] = event.first + len(event.channel_parts), said + event.channel_said
        else:
            self.published, self.said = event.first + len(event.parts), self.said + event.said

    @applies(RunHeld)
    def hold(self, event: RunHeld) -> None:
        self.phase, self.why, self.waiting_for = Phase.HELD, event.why, ()
        self.step, self.attempt, self.error = event.step, event.attempt, event.error

    @applies(NotUndone)
    def leave(self, event: NotUndone) -> None:
        earlier = self.why if self.not_undone else ""
        self.not_undone += 1
        if len(earlier) < _WHY_MAX_CHARS:
            self.why = "; ".join(filter(None, (earlier, f"{event.step} could not be undone: {event.why}")))

    @applies(Ended)
    def end(self, event: Ended) -> None:
        not_undone = self.why if self.not_undone else ""
        self._run()
        self.phase = Phase.DONE if not event.refusal else Phase.STUCK if self.not_undone else Phase.REFUSED
        if event.refusal:
            self.why = "; ".join(filter(None, (str(decode_rejection(event.refusal))[:_WHY_MAX_CHARS], not_undone)))
        self.result, self.refusal = event.result, event.refusal
        self.signals, self.waits, self.compensations = [], (), {}
        if event.terminated:
            self.next, self.next_signals = None, []
        if self.next is None:
            self.parents = list(dict.fromkeys(self.parents[:1] + self.watchers))
            self.watchers, self.observers = [], {}

    def _reseed(self, seed: int) -> None:
        self.seed = seed
        self.observers = {observer: seed for observer, seed in self.observers.items() if not seed}

    def _run(self) -> None:
        self.phase, self.waiting_for, self.wake_us = Phase.RUNNING, (), 0
        self.why, self.step, self.attempt, self.error = "", "", 0, ""

    @property
    def is_over(self) -> bool:
        return self.phase in (Phase.DONE, Phase.REFUSED, Phase.STUCK)


def chained(chain: bytes, outcomes: bytes) -> bytes:
    """The digest of all outcomes up to these. A count is not enough: two nodes may have delivered equally many
    outcomes, but different ones.
    """
    for start in range(0, len(outcomes), PIECE_BYTES):
        chain = blake2b(chain + outcomes[start : start + PIECE_BYTES], digest_size=8).digest()
    return chain
