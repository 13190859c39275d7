"""Calls: ``pool.reserve(3)`` as a value, and its way to the entity and back.

A call does nothing by itself. Outside of entities it is awaited, once; a command may ``send`` it, or be ``remind``-ed
of it. It knows how far it has come, because that decides how it ends when its deadline passes.
"""

from __future__ import annotations

import warnings
from collections.abc import Coroutine, Generator
from typing import TYPE_CHECKING, Any, Final, Literal, Protocol, TypeAlias, TypeVar

import msgspec

from actorkit._util.deprecation import DeprecatedName, deprecated_names
from actorkit.call_context import ambient, capture
from actorkit.errors import CallError, HandlerFailed, OutcomeUnknown, Overloaded, Unavailable
from actorkit.ids import NO_TRACE, PersistenceId, Trace
from actorkit.logs import here
from actorkit.persistence.kinds import Kind
from actorkit.serialization.signatures import Signature

if TYPE_CHECKING:
    import asyncio

    from actorkit._util.deadlines import Bucket

__all__ = ["NOWHERE", "Call", "CallTarget", "Handler", "Progress", "RemoteCaller"]

R = TypeVar("R")

_SHARE: Final = "Put code that handlers share in a plain method, and use a @workflow for work that needs replies."

# Not an enum: each call reads this a dozen times, and in Python 3.11 an enum's member costs three function calls.
Progress: TypeAlias = Literal["made", "queued", "running", "ended"]
"""The progress of a call.

- ``made``: nobody has asked for it yet.
- ``queued``: not begun, or begun and surely undone: nothing of it exists.
- ``running``: its handler has run, or another node has it: what it decided may be stored, or is.
- ``ended``: the caller has its answer.
"""


class Handler(msgspec.Struct, frozen=True, gc=False, eq=False):
    """One command or query of an entity type."""

    kind: Kind
    signature: Signature
    name: str
    invoke: Any
    """The function, as ``Signature.taking_copies`` gives it."""


class CallTarget(Protocol):
    """The taker of calls: the region of this process."""

    def begin(self, call: Call[Any]) -> asyncio.Future[Any]:
        """Sends a call on its way; the future ends in its reply, or in an error below ``CallError``.

        Raises ``RuntimeError`` for one that has begun before.
        """
        ...


class RemoteCaller(Protocol):
    """The other node that has sent a call."""

    def ended(self, call: Call[Any]) -> None:
        """Called once, as soon as the call's future is done. It is much cheaper than a callback of the future."""
        ...

    def hand_back(self, call: Call[Any]) -> None:
        """Returns a call that this node cannot run."""
        ...


class _Nowhere:
    """The target of calls that are made within entities."""

    def begin(self, call: Call[Any]) -> asyncio.Future[Any]:
        raise RuntimeError(
            f"{call!r} was made inside an entity, which cannot wait for a reply. Pass it to self.send(...) instead."
        )


NOWHERE: Final = _Nowhere()


class Call(Coroutine[Any, Any, R]):
    """One call: whom, what, with which arguments; and, once it has begun, the future that its caller waits for.

    For ``await``, tasks and ``gather`` it is a coroutine like any other.
    """

    __slots__ = (
        "_steps",
        "args",
        "attempt",
        "begun_s",
        "bucket",
        "command_id",
        "deadline",
        "deadline_s",
        "fence",
        "future",
        "handler",
        "key",
        "order",
        "pid",
        "progress",
        "remote",
        "target",
        "trace",
    )

    future: asyncio.Future[Any]
    bucket: Bucket
    """The one of ``Deadlines`` that the call stands in while it is under way."""
    begun_s: float
    """The time when its caller has begun it, by the loop's time; at whichever node that was."""
    deadline: float
    """The time when the call expires, by the loop's time."""

    def __init__(
        self,
        target: CallTarget,
        pid: PersistenceId,
        handler: Handler,
        args: tuple[Any, ...],
        key: str | None = None,
        deadline_s: float | None = None,
        trace: Trace = NO_TRACE,
    ) -> None:
        """``args`` are as ``Signature.bind`` gives them; nobody changes them."""
        self.target = target
        self.pid = pid
        self.handler = handler
        self.args = args
        self.key = key
        self.deadline_s = deadline_s
        self.progress: Progress = "made"
        self.attempt = 1
        """Greater than 1 when it may have been executed before: then it is looked up in the journal first."""
        self.trace = trace
        self.command_id = ""
        """The call's id: given once, however often the call is sent."""
        self.order = 0
        """Grows with each call that enters its region."""
        self.fence: tuple[int, int] | None = None
        """The shard of the run whose step this is, if any, and the epoch since which the run's node has owned it."""
        self.remote: RemoteCaller | None = None
        """``None`` for a call that was made on this node."""
        self._steps: Generator[Any, Any, R] | None = None
        if target is NOWHERE and here.decision is not None:
            if not handler.kind.is_sendable:
                raise TypeError(f"{self!r} is a {handler.kind.name}, and an entity cannot wait for its reply. {_SHARE}")
            here.decision.made.append(self)

    def __bool__(self) -> bool:
        if self.target is NOWHERE:
            raise TypeError(f"{self!r} is a call, not its reply, and an entity cannot wait for the reply. {_SHARE}")
        return True

    # ------------------------------------------------------------------------------------------------- as a coroutine

    def __await__(self) -> Generator[Any, Any, R]:
        if self.trace is NO_TRACE and ambient.get() is not NO_TRACE:
            self.trace = capture.trace()
        future = self.target.begin(self)
        # An answer that is there at once waits for the next turn of the loop, or such calls would starve others.
        return _after_others(future) if future.done() else future.__await__()

    def send(self, value: Any, /) -> Any:
        steps = self._begun()
        # An error that comes from there refers to this frame, and would by it refer to itself.
        del self
        return steps.send(value)

    def throw(self, kind: Any, value: Any = None, trace: Any = None, /) -> Any:
        steps = self._begun()
        del self
        return steps.throw(kind) if value is None else steps.throw(kind, value, trace)

    def close(self) -> None:
        """Discards a call that has not begun; one that has begun goes on."""
        if self.progress == "made":
            self.progress = "ended"

    def _begun(self) -> Generator[Any, Any, R]:
        """Returns the steps of one await, for a task to drive."""
        steps = self._steps
        if steps is None:
            steps = self._steps = self.__await__()
        elif self.future.done():
            # This is the last one. Whoever begins again, as another task, is told.
            self._steps = _awaited_before(self.handler.name)
        return steps

    def __del__(self) -> None:
        if self.progress == "made" and self.target is not NOWHERE:
            warnings.warn(f"{self!r} was never awaited", RuntimeWarning, source=self, stacklevel=2)

    def __repr__(self) -> str:
        shown = ", ".join(map(repr, self.args))
        return f"<{self.handler.kind.name} {self.handler.name}({shown}) of {self.pid}>"

    # ---------------------------------------------------------------------------------------------------- what it asks

    @property
    def encoded_args(self) -> bytes:
        """The arguments as they travel and are stored."""
        return self.handler.signature.encode(self.args)

    @property
    def digest(self) -> bytes:
        """Tells calls of one key with other arguments apart; empty without a key."""
        return b"" if self.key is None else self.handler.signature.digest(self.args)

    # ---------------------------------------------------------------------------------------------------- how it ends

    @property
    def has_ended(self) -> bool:
        """True if its caller has been answered. One that has gone away still wants it done."""
        return self.progress == "ended" or (self.future.done() and not self.future.cancelled())

    def reply(self, reply: object) -> None:
        """Answers the caller; a caller that has gone, or whose deadline has passed, is not answered."""
        self.progress = "ended"
        self.bucket.pop(self, None)
        if not self.future.done():
            self.future.set_result(reply)
            if self.remote is not None:
                self.remote.ended(self)

    def fail(self, error: CallError) -> None:
        """Ends the call with an error, and its deadline with it."""
        self.progress = "ended"
        self.bucket.pop(self, None)
        if self.future.done():
            return
        if self.attempt > 1 and isinstance(error, Unavailable | Overloaded) and not isinstance(error, HandlerFailed):
            error = OutcomeUnknown(
                str(self.pid), f"an earlier attempt may have been executed, and the retry failed ({error})"
            )
        self._raise(error)

    def _raise(self, error: CallError) -> None:
        self.future.set_exception(error)
        if self.remote is not None:
            self.remote.ended(self)

    def withdraw(self) -> None:
        """Ends the call here without an answer; it goes on at another node."""
        self.progress = "ended"
        self.bucket.pop(self, None)
        if self.future.cancel() and self.remote is not None:
            self.remote.ended(self)

    def queue_again(self, *, executed_perhaps: bool = False) -> bool:
        """Resets the call, so that it is handled again. False: its caller has been answered already."""
        if self.has_ended:
            self.progress = "ended"
            return False
        self.progress = "queued"
        if executed_perhaps and self.handler.kind.writes:
            self.attempt += 1
        return True

    def expire(self, why: str = "its deadline has passed") -> None:
        """Ends the wait: with ``Unavailable`` where the call surely had no effect, else with ``OutcomeUnknown``."""
        if self.progress == "queued" or not self.handler.kind.writes:
            self.fail(Unavailable(str(self.pid), f"{why} before it was executed"))
        elif not self.future.done():
            self._raise(OutcomeUnknown(str(self.pid), f"{why} before its outcome was known"))


def _after_others(future: asyncio.Future[R]) -> Generator[None, None, R]:
    # Looked at now: whoever is cancelled meanwhile does not ask for it any more.
    future.exception()
    yield
    try:
        return future.result()
    finally:
        # As in ``Call.send``.
        del future


def _awaited_before(name: str) -> Generator[Any, Any, Any]:
    raise RuntimeError(f"This call of {name} was already awaited. Call the method again to make a new call.")
    yield


if not TYPE_CHECKING:
    _USE_A_REFERENCE = "call the handler on a reference from ActorSystem.get()"
    __getattr__ = deprecated_names(
        __name__, {"Message": DeprecatedName("actorkit._compat.system:Message", "0.2.0", _USE_A_REFERENCE)}
    )
