"""Steps as data: the work that a workflow function asks for, and what has come of it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterable
from contextvars import ContextVar
from typing import Any, Final, Generic, Literal, TypeAlias, TypeVar

import msgspec

from actorkit.errors import DeclarationError, StepFailed
from actorkit.ids import NO_TRACE, PersistenceId
from actorkit.persistence.calls import Call
from actorkit.serialization.encoding import Encoding
from actorkit.workflow.outcomes import Request, StepOutcome, decode_rejection

__all__ = [
    "ChildWait",
    "FunctionCall",
    "PartForwarding",
    "Slot",
    "Step",
    "Wait",
    "Work",
    "check_limits",
    "compensating",
    "scopes",
]

T = TypeVar("T")

scopes: Final[ContextVar[tuple[object, ...]]] = ContextVar("actorkit_scopes", default=())
"""The blocks of workflow code, such as those under a limit, in which the current task runs or was created."""
compensating: Final[ContextVar[str]] = ContextVar("actorkit_compensating", default="")
"""The key of the step whose compensation the current task runs, or was created by."""

Slot: TypeAlias = Literal["task", "thread"]
"""The limit that a running function counts against: ``functions_max`` or ``threads_max``."""


class Wait(msgspec.Struct, frozen=True, gc=False):
    """A step that ends with a signal."""

    signal: str
    about: bytes
    """A digest of what the signal has to be about; empty: anything."""
    shown: str = ""
    """That value for people."""


class FunctionCall(msgspec.Struct, frozen=True):
    """A step that runs a function outside of the workflow function."""

    begin: Callable[[], Coroutine[Any, Any, Any]]
    attempts: int | None = None
    timeout_s: float | None = None
    slot: Slot = "task"


def check_limits(name: str, attempts: int | None, timeout_s: float | None) -> None:
    """Raises ``DeclarationError`` if a limit of the step ``name`` makes no sense, as NaN does."""
    try:
        if (attempts is None or attempts >= 1) and (timeout_s is None or timeout_s > 0):
            return
    except TypeError:
        pass
    raise DeclarationError(
        f"Step {name!r} needs attempts of at least 1 and a positive timeout_s in seconds, not attempts={attempts!r} "
        f"and timeout_s={timeout_s!r}. Use None for no limit."
    )


class ChildWait(msgspec.Struct, frozen=True):
    """A step that ends when another run has ended."""

    pid: PersistenceId
    has_ended: bool
    """True if the run has probably ended already."""


class PartForwarding(msgspec.Struct, frozen=True):
    """A step that copies one channel of another run into a channel of this one, until that run has ended."""

    pid: PersistenceId
    channel: str
    into: str


Work: TypeAlias = Call[Any] | FunctionCall | ChildWait | PartForwarding | Wait


class Step(Generic[T]):
    """Something that the workflow function waits for, or has stopped waiting for."""

    __slots__ = (
        "asked_at",
        "committed",
        "compensates",
        "depends_on",
        "digest",
        "earlier_digests",
        "future",
        "in_handler",
        "is_idempotent",
        "is_needed",
        "name",
        "number",
        "outcome",
        "outcome_future",
        "reply",
        "request",
        "scopes",
        "suspect",
        "trace",
        "value",
        "work",
    )

    def __init__(
        self,
        name: str,
        number: int,
        digest: bytes,
        work: Work,
        reply: Encoding,
        future: asyncio.Future[T],
        depends_on: int,
    ) -> None:
        self.name = name
        self.number = number
        self.digest = digest
        self.earlier_digests: Callable[[], Iterable[bytes]] | None = None
        """Gives the digests that the arguments had under earlier defaults. A command's signature does that itself."""
        self.request: Request | None = None
        """What a closure or an agent's operation asks, beyond ``digest``."""
        self.work = work
        self.reply = reply
        """The encoding of its reply."""
        self.future = future
        """The future that the body awaits; cancelled where it does not wait any more."""
        self.depends_on = depends_on
        """The number of outcomes that have to be stored before the step begins."""
        self.asked_at = 0
        """The number of outcomes before the function asked for it."""
        self.committed = False
        """True if the step begins only once the run's commit is stored."""
        self.is_needed = False
        """True if the step goes on when the function abandons it, because a cleanup needs its outcome."""
        self.is_idempotent = False
        """True for a command that is safe to repeat, and is sent without a key."""
        self.scopes = scopes.get()
        self.compensates = compensating.get()
        self.in_handler = False
        """True if the function asked for it in an ``except`` or ``finally`` block that an error had reached."""
        self.suspect: object = None
        """Set if that error may be a defect on its way out: a key for the place in the code."""
        self.trace = NO_TRACE
        self.outcome: StepOutcome | None = None
        self.value: T | None = None
        self.outcome_future: asyncio.Future[None] | None = None
        """A future for awaiting an outcome that the body itself does not wait for."""

    @property
    def key(self) -> str:
        return f"{self.name}#{self.number}"

    @property
    def label(self) -> str:
        """The same for all runs that are at this step."""
        work = self.work
        return f"{work.pid.type}.{work.handler.name}" if isinstance(work, Call) else self.name

    @property
    def is_abandoned(self) -> bool:
        """True if the function has stopped waiting for it: after a timeout, a lost race or a cancellation."""
        return self.future.cancelled()

    def has_digest(self, stored: bytes) -> bool:
        """True if a stored digest is that of this step's arguments."""
        if stored == self.digest:
            return True
        if isinstance(work := self.work, Call):
            return stored in work.handler.signature.earlier_digests(work.args, work.pid.type)
        return self.earlier_digests is not None and stored in self.earlier_digests()

    async def wait_for_outcome(self) -> StepOutcome:
        """Waits for the outcome of a step that may have been abandoned."""
        if self.outcome is None:
            self.outcome_future = self.outcome_future or self.future.get_loop().create_future()
            await self.outcome_future
        assert self.outcome is not None
        return self.outcome

    @property
    def is_command(self) -> bool:
        return isinstance(self.work, Call) and self.work.handler.kind.writes

    @property
    def surely_rejected(self) -> bool:
        """True if the step certainly had no effect. A step that has used up its attempts may have had one."""
        outcome = self.outcome
        return (
            outcome is not None
            and bool(outcome.rejection)
            and not isinstance(decode_rejection(outcome.rejection), StepFailed)
        )

    def is_repeatable(self, outcome: StepOutcome) -> bool:
        """True if the step has the same outcome however often it is started."""
        if not self.is_command:
            return False
        return not outcome.rejection or decode_rejection(outcome.rejection).remembered
