"""Notices a call that a workflow function or a step makes, and drops without having awaited it.

Only a call that its task drops alone, before the next ``await`` and the next call, counts. Another drop proves no
mistake: the code may have kept the call for a case that never came, or a cancelled task may have held it.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Coroutine, Generator
from functools import partial, wraps
from types import CoroutineType
from typing import Any, Final, TypeAlias, TypeVar, cast

from actorkit._util.coroutine_like import CoroutineLike, looks_async
from actorkit._util.nested_loops import current_loop
from actorkit._util.old_runs import is_in_old_run
from actorkit.errors import HoldRun, Rejected
from actorkit.persistence.calls import Call, unsent_watcher
from actorkit.workflow.model.failures import mark_permanent

T = TypeVar("T")
F = TypeVar("F", bound=Callable[..., Any])

_Moment: TypeAlias = tuple[int, int, int]
"""A turn, the id of a task, and the number of calls so far."""

_AWAIT_IT: Final = "Write await before it, or call its close() if it should not run."
_RUN_IT: Final = "A plain def cannot await it. Pass it to asyncio.run(...), or make the step async."


def _current_task_id() -> int:
    loop = current_loop()
    if loop is None:
        return 0
    return id(asyncio.current_task(loop))


class DroppedCalls:
    """Watches the calls of one workflow function. ``watch`` is its ``unsent_watcher``."""

    turn = 0
    """The owner raises this number whenever its tasks wait."""
    call = ""
    """The first dropped call that counts, if any."""
    can_await = True
    """False in a ``def`` step. It cannot keep calls for a later ``await``, so those that it drops together count."""
    _made = 0
    _is_from_handler = False
    _dropped_at: _Moment | None = None
    _kept_until: _Moment | None = None

    def watch(self) -> Callable[[str], None]:
        """Return the function that reports a call which is made now, if that call is dropped."""
        if self.can_await:
            self._made += 1
        return partial(self._note, (self.turn, _current_task_id(), self._made), sys.exception() is not None)

    def _note(self, made_at: _Moment, is_from_handler: bool, call: str) -> None:
        now = self.turn, _current_task_id(), self._made
        if made_at != now:
            # The code keeps calls for later. A list of unused compensations takes its newest one with it.
            self._kept_until = now
            if self._dropped_at == now:
                self.call = ""
        elif not self.call and self._kept_until != now:
            self.call = call
            self._dropped_at = now
            self._is_from_handler = is_from_handler

    def note_error(self) -> None:
        """Excuse the dropped call, because an error may have come between the call and its ``await``.

        An example is ``gather(first(), second(check()))``. A call that handles the error has no such excuse.
        """
        if not self._is_from_handler:
            self.call = ""

    def error(self, caller: str, remedy: str = _AWAIT_IT) -> HoldRun:
        return HoldRun(f"{caller} has called {self.call:.200}, which never ran, because nothing awaited it. {remedy}")


class DroppedInStep(DroppedCalls):
    """Watches the calls of one attempt of a step. In a thread without an event loop, the turn never ends."""

    def watch(self) -> Callable[[str], None]:
        loop = current_loop()
        if loop is not None:
            loop.call_soon(self._end_turn)
        return super().watch()

    def _end_turn(self) -> None:
        self.turn += 1

    def check_step(self, step: str, remedy: str = _AWAIT_IT) -> None:
        """Raise ``HoldRun`` if the step has dropped a call."""
        if self.call:
            raise self.error(f"Step {step!r}", remedy)


class _TrackedCall(CoroutineLike[Any]):
    """A coroutine that reports being dropped, and has no truth value. A native coroutine can do neither."""

    __slots__ = ("__weakref__", "_coroutine", "_name", "_on_dropped", "_parts")

    def __init__(
        self,
        name: str,
        coroutine: Coroutine[Any, Any, Any],
        parts: tuple[object, ...],
        on_dropped: Callable[[str], None],
    ) -> None:
        self._name = name
        self._coroutine = coroutine
        self._parts = parts
        self._on_dropped: Callable[[str], None] | None = on_dropped
        """``None`` once the call has begun or is closed."""

    @property  # type: ignore[misc]
    def __class__(self) -> type:  # pyright: ignore[reportIncompatibleMethodOverride]
        # Code that awaits a result only ``if inspect.iscoroutine(result)`` must still await this one.
        return CoroutineType

    def __getattr__(self, name: str) -> Any:
        return getattr(self._coroutine, name)

    def __await__(self) -> Generator[Any, Any, Any]:
        self._on_dropped = None
        return self._coroutine.__await__()

    def send(self, value: Any, /) -> Any:
        self._on_dropped = None
        return self._coroutine.send(value)

    def throw(self, *error: Any) -> Any:
        self._discard_unless_begun()
        return self._coroutine.throw(*error)

    def close(self) -> None:
        self._discard_unless_begun()
        self._coroutine.close()

    def _discard_unless_begun(self) -> None:
        if self._on_dropped is None:
            return
        self._on_dropped = None
        for part in self._parts:
            if isinstance(part, Coroutine):
                part.close()

    def __bool__(self) -> bool:
        if is_in_old_run.get():
            return True
        remedy = "Write await before it. To test for an optional call, write `is not None`."
        raise mark_permanent(TypeError(f"{self!r} is not its result. {remedy}"))

    def __eq__(self, other: object) -> bool:
        try:
            return super().__eq__(other)
        except TypeError as error:
            mark_permanent(error)
            raise

    __hash__ = object.__hash__

    def __del__(self) -> None:
        on_dropped = self._on_dropped
        if on_dropped is not None:
            self._stop_watching()
            on_dropped(self._name)

    def _stop_watching(self) -> None:
        """Keep the parts from passing for other calls that are dropped together with this one."""
        self._on_dropped = None
        for part in self._parts:
            if isinstance(part, _TrackedCall):
                _TrackedCall._stop_watching(part)
            elif isinstance(part, Call):
                part.on_unsent = None

    def __repr__(self) -> str:
        return f"<call of {self._name}>"


def tracked(name: str, call: Coroutine[Any, Any, T], *parts: object) -> Coroutine[Any, Any, T]:
    """Return a coroutine for ``call`` that is watched like the call of an entity.

    ``parts`` are the calls that it would await. They are closed with it, if it has not begun.
    """
    watch = unsent_watcher.get()
    if watch is None:
        return call
    on_dropped = watch()
    if on_dropped is None:
        return call
    return cast("Coroutine[Any, Any, T]", _TrackedCall(name, call, parts, on_dropped))


def tracks_calls(method: F) -> F:
    """Decorate an ``async def``, so that its calls are ``tracked``."""

    @wraps(method)
    def call(*args: Any, **kwargs: Any) -> Any:
        return tracked(method.__qualname__, method(*args, **kwargs))

    return cast("F", looks_async(call))


def call_def_step(name: str, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> T:
    """Call the function of a ``def`` step. Raises ``HoldRun`` if it has dropped a call."""
    dropped = DroppedInStep()
    dropped.can_await = False
    token = unsent_watcher.set(dropped.watch)
    try:
        result = function(*args, **kwargs)
    except Rejected:
        dropped.note_error()
        dropped.check_step(name, _RUN_IT)
        raise
    finally:
        unsent_watcher.reset(token)
    dropped.check_step(name, _RUN_IT)
    return result


async def call_async_step(
    name: str, dropped: DroppedInStep, function: Callable[..., Coroutine[Any, Any, T]], /, *args: Any, **kwargs: Any
) -> T:
    """Call the function of a step that ``dropped`` watches. Raises ``HoldRun`` if it has dropped a call."""
    result = await function(*args, **kwargs)
    dropped.check_step(name)
    return result
