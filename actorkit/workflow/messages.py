"""The arguments, replies and rejections of the handlers of ``RunEntity``.

These values may travel between nodes of different releases. A field that has ``name=`` is sent under that name.
"""

from __future__ import annotations

from typing import Final

import msgspec

from actorkit.errors import Rejected
from actorkit.workflow.beginnings import Beginning
from actorkit.workflow.events import Attempts, PendingSignal
from actorkit.workflow.parts import ChannelParts, Cut
from actorkit.workflow.state import RunState

__all__ = [
    "TOO_LONG",
    "Activity",
    "CancelledBefore",
    "Expiry",
    "HistorySummary",
    "RunProgress",
    "RunStatus",
    "StaleExecution",
    "summary_of",
]

TOO_LONG: Final = "its history has grown too long"


class StaleExecution(Rejected, code="actorkit.run-late", remembered=False):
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


class RunProgress(msgspec.Struct, frozen=True):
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
    consumed: tuple[int, ...] = msgspec.field(default=(), name="heard")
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
    rejection: bytes = msgspec.field(default=b"", name="refusal")
    not_compensated: tuple[tuple[str, str], ...] = msgspec.field(default=(), name="not_undone")
    again: Beginning | None = None
    checksums: tuple[int, ...] = ()
    """The checksums of the ``consumed`` signals."""


class HistorySummary(msgspec.Struct, frozen=True):
    """The state of a run beside its outcomes."""

    began_at: int
    """The sequence of the event that its history begins with."""
    version: int
    """The entity's version."""
    outcome_count: int = msgspec.field(name="told")
    chain: bytes
    """The digest of all outcomes."""
    committed: bool
    waits: tuple[tuple[str, bytes], ...]
    published: int
    from_function: int = msgspec.field(name="said")
    signals: tuple[PendingSignal, ...]
    is_over: bool
    rules: int = 1
    extended_at: int = 0
    rewinds: tuple[int, ...] = ()
    channels: dict[str, tuple[int, int]] = {}
    """``published`` and ``from_function`` of each named channel."""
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
        state.outcome_count,
        state.chain,
        state.committed,
        state.waits,
        state.published,
        state.from_function,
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
