"""RunReference: one run of a workflow, as everybody else sees it."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Coroutine
from typing import Any, Final, Generic, ParamSpec, Protocol, TypeVar, cast, runtime_checkable

from actorkit.ids import PersistenceId
from actorkit.persistence.calls import Call, CallTarget
from actorkit.persistence.declaration import entity_type_of
from actorkit.persistence.encoding import Encoding, check_size
from actorkit.workflow.execution import Follower
from actorkit.workflow.history import GIVEN_MAX_BYTES, Beginning, RunHistory, RunStatus
from actorkit.workflow.outcomes import stored_refusal
from actorkit.workflow.parts import Part
from actorkit.workflow.run import digest_of

__all__ = ["RunReference"]

P = ParamSpec("P")
R = TypeVar("R")

_handlers: Final = entity_type_of(RunHistory).handlers


@runtime_checkable
class Listener(Protocol):
    """A context in which runs can be listened to."""

    def listen(self, pid: PersistenceId, offset: int) -> AsyncIterator[Part]:
        """Yields what the run has said from that offset on, and what it says, until it has ended."""
        ...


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

    def replace(self, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, None]:
        """Begins the run anew with these arguments, as for a new question in the same conversation.

        One that is under way is cancelled first, and what it has done undone; one that has committed ends first.
        """
        return self._call("replace", self._beginning(*args, **kwargs))

    def result(self) -> Coroutine[Any, Any, R]:
        """Waits until the run has ended. Raises its refusal, and ``Rejected`` where it was never started."""
        return self._result(None)

    def signal(self, signal: object, *, about: object = None) -> Coroutine[Any, Any, None]:
        """Tells the run something that it waits for, or will wait for, by ``run.wait(type(signal))``.

        ``about`` is what the sender has decided on: where the run waits for a decision about something else by now, the
        signal is refused. Raises ``Rejected`` where the run has ended.
        """
        kind = type(signal)
        value, _ = Encoding(kind, f"{kind.__name__} cannot be a signal").store(signal, kind.__name__)
        check_size(kind.__name__, value, GIVEN_MAX_BYTES)
        return self._call("signal", kind.__name__, value, b"" if about is None else digest_of(about))

    def parts(self, *, after: int = -1) -> AsyncIterator[Part]:
        """Yields what the run has published after that offset, and what it publishes, until it has ended.

        A part takes the place of all earlier ones from its offset on: so a step that was interrupted, and says
        something else now, is heard right. After a lost connection, go on with the last offset that has come.
        """
        if not isinstance(self._target, Listener):
            raise TypeError(f"{self!r} is listened to outside of entities and workflows")
        return self._target.listen(self._pid, after + 1)

    def cancel(self) -> Coroutine[Any, Any, None]:
        """Has the run end, with what it had done undone. Raises ``Rejected`` if it has ended, or has committed.

        One that is held stays so, and hears of this once its code lets it go on.
        """
        return self._call("cancel")

    def status(self) -> Coroutine[Any, Any, RunStatus]:
        """Asks for the run's phase, and the signals that it waits for."""
        return self._call("status")

    async def _result(self, start: Coroutine[Any, Any, bool] | None) -> R:
        target = self._target
        if not isinstance(target, Follower):
            raise TypeError(f"{self!r} was asked for in an entity, which cannot wait: self.send(run.start(...)) it")
        has_ended = start is None or await start
        result, refusal = await target.follow(self._pid, has_ended=has_ended)
        if refusal:
            raise stored_refusal(refusal)
        return cast("R", self._reply.decode(result))

    def _call(self, name: str, *args: object) -> Coroutine[Any, Any, Any]:
        # These arguments are made here, of what has been checked already.
        return Call(self._target, self._pid, _handlers[name], args)

    def __repr__(self) -> str:
        return f"<run {self._pid}>"
