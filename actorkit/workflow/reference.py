"""RunReference: one run of a workflow, as everybody else sees it."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Coroutine
from typing import Any, Generic, ParamSpec, Protocol, Self, TypeVar, cast, runtime_checkable

from actorkit.call_context import capture
from actorkit.ids import PersistenceId
from actorkit.persistence.calls import Call, CallTarget
from actorkit.persistence.commands import Method
from actorkit.persistence.encoding import Encoding, check_size
from actorkit.workflow.execution import Follower
from actorkit.workflow.history import GIVEN_MAX_BYTES, HANDLERS, Beginning, RunStatus
from actorkit.workflow.parts import Part
from actorkit.workflow.run import digest_of
from actorkit.workflow.texts import storable

__all__ = ["RunReference"]

P = ParamSpec("P")
R = TypeVar("R")


@runtime_checkable
class Listener(Protocol):
    """A context in which runs can be listened to."""

    def listen(self, pid: PersistenceId, offset: int) -> AsyncIterator[Part]:
        """Yields what the run has said from that offset on, and what it says, until it has ended."""
        ...


@runtime_checkable
class Rewinder(Protocol):
    """A context in which runs can be rewound."""

    async def rewind(self, pid: PersistenceId, step: str, *, force: bool) -> list[str]: ...


class _RunCommand:
    """A command of one run, which takes options as the command of an entity does."""

    __slots__ = ("_arguments", "_method")

    def __init__(self, method: Method[..., None], arguments: Callable[..., tuple[object, ...]]) -> None:
        self._method = method
        self._arguments = arguments

    def options(self, *, idempotency_key: str | None = None, deadline_s: float | None = None) -> Self:
        """The same command with an idempotency key or its own deadline. With a key it counts once within 24 hours."""
        return type(self)(self._method.options(idempotency_key=idempotency_key, deadline_s=deadline_s), self._arguments)


class RunCommand(_RunCommand, Generic[P]):
    """``replace`` or ``cancel`` of one run."""

    __slots__ = ()

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, None]:
        return self._method(*self._arguments(*args, **kwargs))


class SignalCommand(_RunCommand):
    """``signal`` of one run."""

    __slots__ = ()

    def __call__(self, signal: object, *, about: object = None) -> Coroutine[Any, Any, None]:
        return self._method(*self._arguments(signal, about))


class RunReference(Generic[P, R]):
    """One run of a workflow. The id is the idempotency: the same id and arguments are the same run.

    ``await system.get(transfer, "t-17")("ann", "bob", 30)`` starts it and waits for its result, however long that
    takes: for a shorter time under ``asyncio.timeout``, which does not end the run. The other methods make calls, which
    entities may ``send``.
    """

    __slots__ = ("_beginning", "_pid", "_reply", "_target")

    def __init__(
        self, target: CallTarget, pid: PersistenceId, beginning: Callable[P, Beginning], reply: Encoding
    ) -> None:
        self._target = target
        self._pid = pid
        self._beginning = beginning
        self._reply = reply

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, R]:
        """Starts the run, unless it has begun, and waits for its result.

        Raises ``TypeError`` at once where the arguments do not fit, ``Rejected`` where the run is refused or has begun
        with others, and other errors below ``CallError`` where it is not known whether it has begun: the same again.
        """
        start = self.start(*args, **kwargs)
        return self._result(start)

    def start(self, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, bool]:
        """Starts the run, unless it has begun: durable once this has returned. True: it has ended already."""
        return self._call("start", self._beginning(*args, **kwargs))

    @property
    def replace(self) -> RunCommand[P]:
        """``replace(*args)`` begins the run anew with these arguments, as for a new question in the same conversation.

        A run that is under way is cancelled and compensated first; one that has committed ends first. Once this has
        returned, ``result``, ``signal`` and ``cancel`` refer to the new run.
        """
        beginning: Callable[..., Beginning] = self._beginning

        def arguments(*args: object, **kwargs: object) -> tuple[Beginning]:
            return (beginning(*args, **kwargs),)

        return RunCommand(self._method("replace"), arguments)

    def result(self) -> Coroutine[Any, Any, R]:
        """Waits until the run has ended. Raises its refusal, and ``Rejected`` where it was never started."""
        return self._result(None)

    @property
    def signal(self) -> SignalCommand:
        """``signal(value, about=None)`` sends a value that the run takes, now or later, by ``run.wait(type(value))``.

        ``about`` is what the sender has decided on: where the run waits for a decision about something else by now, the
        signal is refused. Raises ``Rejected`` where the run has ended.
        """
        return SignalCommand(self._method("signal"), _signal_arguments)

    def parts(self, *, after: int = -1) -> AsyncIterator[Part]:
        """Yields what the run has published after that offset, and what it publishes, until it has ended.

        Waits for a run that has not started.

        A part takes the place of all earlier ones from its offset on: so a step that was interrupted, and says
        something else now, is heard right. After a lost connection, go on with the last offset that has come.
        """
        if not isinstance(self._target, Listener):
            raise TypeError(f"{self!r} is listened to outside of entities and workflows")
        return self._target.listen(self._pid, after + 1)

    @property
    def cancel(self) -> RunCommand[[]]:
        """``cancel()`` cancels the run and compensates its steps. Raises ``Rejected`` if it has ended or committed.

        A run that a defect holds stays held, and is cancelled once its code lets it go on.
        """
        return RunCommand(self._method("cancel"), tuple)

    def terminate(self, reason: str = "") -> Coroutine[Any, Any, list[str]]:
        """Ends the run at once, in any phase, without running its code. Its result is ``RunTerminated``.

        Returns the compensations that were left undone, newest first, as ``refund for charge#1``. If there are any, the
        run is ``stuck``. Running steps are cancelled; child runs go on. Raises ``Rejected`` if the run has ended.
        """
        return self._call("terminate", storable(reason))

    async def rewind(self, step: str, *, force: bool = False) -> list[str]:
        """Takes a held run back to the point before a step, and lets it go on. Returns the dropped steps.

        ``step`` is ``charge#2``, or ``charge`` or ``Wallet.hold`` for the last step of that name. Its outcome and all
        later ones are dropped, and signals among them are pending again. Raises ``Rejected`` if the run is not held or
        has committed since; and, without ``force``, if entity commands or steps with a compensation would be dropped.
        """
        if not isinstance(self._target, Rewinder):
            raise TypeError(f"{self!r} is rewound outside of entities and workflows")
        return await self._target.rewind(self._pid, step, force=force)

    def status(self) -> Coroutine[Any, Any, RunStatus]:
        """Asks for the run's phase, its current step with attempt and last error, and what it waits for."""
        return self._call("status")

    async def _result(self, start: Coroutine[Any, Any, bool] | None) -> R:
        target = self._target
        if not isinstance(target, Follower):
            raise TypeError(f"{self!r} was asked for in an entity, which cannot wait: self.send(run.start(...)) it")
        return cast("R", await target.result(self._pid, cast("Call[bool] | None", start), self._reply))

    def _method(self, name: str) -> Method[..., None]:
        return Method(self._target, self._pid, HANDLERS[name], None, None)

    def _call(self, name: str, *args: object) -> Coroutine[Any, Any, Any]:
        # These arguments are made here, of what has been checked already.
        return Call(self._target, self._pid, HANDLERS[name], args, trace=capture.trace())

    def __repr__(self) -> str:
        return f"<run {self._pid}>"


def _signal_arguments(signal: object, about: object) -> tuple[str, bytes, bytes]:
    kind = type(signal)
    value, _ = Encoding(kind, f"{kind.__name__} cannot be a signal").store(signal, kind.__name__)
    check_size(kind.__name__, value, GIVEN_MAX_BYTES)
    return kind.__name__, value, b"" if about is None else digest_of(about)
