"""The stored form of a run: its events, and the state that they add up to.

Nodes of the previous release must be able to read a run that this release has written. They ignore unknown fields but
reject unknown events, so new facts are ``added`` fields of existing events. Only ``Rewound`` is an event of its own: a
node that ignored it would replay the dropped steps.
"""

from __future__ import annotations

from typing import Final
from zlib import crc32

import msgspec

from actorkit.persistence.events import Event, added, field
from actorkit.workflow.parts import Cut, Mark

__all__ = [
    "PIECE_BYTES",
    "Attempts",
    "Began",
    "Committed",
    "Ended",
    "NotCompensated",
    "PartsPublished",
    "PendingSignal",
    "Progressed",
    "Rewound",
    "RunHeld",
    "SignalConsumed",
    "Signalled",
    "Superseded",
    "Waits",
]

PIECE_BYTES: Final = 1 << 19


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


class Progressed(Event, name="Told"):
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


class SignalConsumed(Event, name="Heard"):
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
    is_waiting: bool = field(name="rests")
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
    from_function: int = field(name="said")
    """The number of parts from the body itself, which publishes them again when it is replayed."""
    channel: str = added(default="")
    """If set, ``parts`` and ``from_function`` are empty and the next two fields replace them, so older nodes skip the parts."""
    channel_parts: tuple[bytes, ...] = added(default=())
    channel_from_function: int = added(default=0, name="channel_said")
    marks: tuple[Mark, ...] = added(default=())
    """They also cover the next events if the parts did not fit into this one."""


class RunHeld(Event, name="Held"):
    """The run cannot continue with this code."""

    why: str
    step: str = added(default="")
    attempt: int = added(default=0)
    error: str = added(default="")


class NotCompensated(Event, name="NotUndone"):
    """A step could not be compensated."""

    step: str
    why: str


class Ended(Event):
    """The run has returned, was rejected, or was terminated."""

    result: bytes
    rejection: bytes = field(name="refusal")
    terminated: bool = added(default=False)
