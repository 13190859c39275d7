"""Run: what the body of a workflow is given, instead of the world."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine
from datetime import UTC, datetime, timedelta
from hashlib import blake2b
from random import Random
from reprlib import Repr
from typing import Any, Final, NoReturn, ParamSpec, Protocol, TypeVar, cast, overload

import msgspec

from actorkit.errors import DeclarationError
from actorkit.ids import PersistenceId
from actorkit.persistence.commands import Addressed, EntityReference
from actorkit.persistence.declaration import entity_type_of
from actorkit.persistence.encoding import Encoding
from actorkit.persistence.meaning import canonical
from actorkit.workflow.closures import closure_call, result_encoding
from actorkit.workflow.execution import Again, Execution, current_execution
from actorkit.workflow.parts import checked_channel, encode_part
from actorkit.workflow.work import Wait

__all__ = ["Run", "current_run", "digest_of", "in_workflow"]

A = TypeVar("A")
P = ParamSpec("P")
S = TypeVar("S")
T = TypeVar("T")
T_contra = TypeVar("T_contra", contravariant=True)

_EPOCH_UTC: Final = datetime(1970, 1, 1, tzinfo=UTC)
_SHORT: Final = Repr()
_SHORT.maxstring = _SHORT.maxother = 100
_shown: Final = _SHORT.repr


class Undo(Protocol[T_contra]):
    """A method or ``@step`` function that takes back what a step has given."""

    def __call__(self, result: T_contra, /) -> Coroutine[Any, Any, object]: ...


class Beginner(Protocol[P]):
    """A workflow."""

    def beginning(self, *args: P.args, **kwargs: P.kwargs) -> Any: ...


class Run:
    """One run of a workflow, for its body.

    The body is run again from its journal whenever a process has gone, so it takes time, ids and randomness from here,
    and does everything else in steps: calls of entities, and functions marked with ``@step``. Each step acts once for
    the entities that it calls. What ``asyncio`` has for waiting works as ever, and outlives the process.
    """

    __slots__ = ("_execution", "_random", "_seed", "id", "version")

    def __init__(self, execution: Execution, id: str, version: int, seed: int) -> None:
        self.id: Final = id
        """The id under which it was started."""
        self.version: Final = version
        """The ``@workflow(version=...)`` that it has begun with: a newer one asks for it where the code has changed."""
        self._execution = execution
        self._seed = seed
        self._random: Random | None = None
        execution.handle, execution.seed = self, seed

    @property
    def now(self) -> datetime:
        """The time of the newest thing that the run was told, in UTC: the same when it is run again."""
        self._execution.look_at_clock()
        return _EPOCH_UTC + timedelta(microseconds=self._execution.loop.now_us)

    @property
    def random(self) -> Random:
        """Random numbers that are the same when it is run again. Not for secrets."""
        if self._random is None:
            self._random = Random(self._seed)  # noqa: S311 - as the docstring says
        return self._random

    def new_id(self) -> str:
        """A new unique id: 32 lower-case hexadecimal digits, the same when it is run again."""
        return f"{self.random.getrandbits(128):032x}"

    @overload
    def get(self, cls: type[A], id: str) -> A: ...
    @overload
    def get(self, cls: Addressed[S], id: str) -> S: ...
    def get(self, cls: Any, id: str) -> Any:
        """A reference to an entity, or to another workflow's run, whose calls are steps of this run."""
        if not isinstance(cls, type):
            return cls.reference(self._execution, id)
        entity_type = entity_type_of(cls)
        pid = PersistenceId.checked(entity_type.name, id)
        return EntityReference(self._execution, pid, entity_type.handlers)

    def do(
        self, call: Coroutine[Any, Any, T], *, undo: Coroutine[Any, Any, object] | Undo[T]
    ) -> Coroutine[Any, Any, T]:
        """A step that is undone if the run fails: ``await run.do(pool.reserve(3), undo=pool.release)``.

        ``undo`` is a call, or a method or ``@step`` function that takes the step's result. Undos run after everything
        else, the newest first; one that is refused does not keep the others from running. A step whose result nobody
        got, since its time was up, is undone also if the run succeeds. If ``call`` awaits another run, ``undo`` gets
        that run's result, and does not run if that run was rejected or cancelled.
        """
        return self._execution.do(call, undo)

    async def step(
        self,
        name: str,
        function: Callable[[], Awaitable[T]],
        *,
        returns: object = Any,
        about: object = None,
        attempts: int | None = None,
        timeout_s: float | None = None,
    ) -> T:
        """Runs a closure as a step: ``await run.step("fetch", lambda: fetch(url), returns=str)``.

        This is for libraries that build on workflows. Prefer ``@step``, which also compares the arguments on replay.

        ``name`` identifies the step in the history, and may be used many times. ``function`` is called for each
        attempt, with the context variables of the caller. It must not change the workflow function's variables, because
        a replay does not call it. ``returns`` is the type of the result; the default allows ``None``, numbers, text,
        bytes, and lists and dicts of these. If ``about`` differs on replay, the run is held. ``attempts`` and
        ``timeout_s`` are those of ``@step``.

        Returns the stored result. Raises the function's ``Rejected``, and ``StepFailed`` after the last attempt.
        """
        work = closure_call(name, function, attempts, timeout_s)
        step = self._execution.begin_step(name, digest_of(about), work, result_encoding(returns))
        return cast("T", await step.future)

    async def wait(self, signal: type[T], *, about: object = None) -> T:
        """Waits for a signal of this type, which somebody sends with ``signal(...)``: for ever, unless given a timeout.

        ``about`` binds it to what is decided: a signal counts only if it is sent about an equal value. It is shown in
        the run's ``status()``. A wait that is cancelled or times out consumes no signal.
        """
        name = f"signal {signal.__name__}"
        wait = Wait(signal.__name__, b"") if about is None else Wait(signal.__name__, digest_of(about), _shown(about))
        reply = Encoding(signal, f"{signal.__name__} cannot be a signal")
        return cast("T", await self._execution.begin_step(name, wait.about, wait, reply).future)

    def publish(self, part: object, *, channel: str = "") -> None:
        """Streams a part to those who read ``parts(channel=...)``. In a step, use the function ``publish``.

        A part is a number, text, bytes or a date, or a list or dict of these, of up to 64 KiB. Raises ``TypeError`` for
        other values, and ``ValueError`` for an invalid channel name.
        """
        self._execution.on_said(encode_part(part), checked_channel(channel))

    def again(self, workflow: Beginner[P], *args: P.args, **kwargs: P.kwargs) -> NoReturn:
        """Ends here and begins anew, as the same run with a new history: ``run.again(watch, since=run.now)``.

        For runs that go on for long, whose history would grow. What was done stays; signals that were not heard wait.
        Give it the workflow itself.
        """
        raise Again(workflow.beginning(*args, **kwargs))

    def commit(self) -> None:
        """Makes the run final: what was done stays, and it cannot be cancelled any more.

        What comes after it must not be refused: a refusal then holds the run.
        """
        self._execution.commit()


def current_run() -> Run:
    """Returns the run whose workflow function is executing, for helpers that are not given it as an argument.

    Raises ``RuntimeError`` anywhere else, also in a step.
    """
    execution = current_execution()
    if execution is None or not isinstance(execution.handle, Run):
        raise RuntimeError("current_run() was called outside of a workflow function, or in one of its steps")
    return execution.handle


def in_workflow() -> bool:
    """Returns True in a workflow function and in its tasks, where ``current_run()`` works. It is False in a step."""
    return current_execution() is not None


def digest_of(value: object) -> bytes:
    """Tells values apart that are not equal. Raises ``DeclarationError`` for one that has no form in MessagePack."""
    try:
        return blake2b(msgspec.msgpack.encode(canonical(value)), digest_size=16).digest()
    except RecursionError:
        raise DeclarationError("the value of about= is nested too deeply, or contains itself: flatten it") from None
    except (TypeError, ValueError, OverflowError) as error:
        raise DeclarationError(f"{repr(value)[:100]} cannot be told from others: {error}") from error
