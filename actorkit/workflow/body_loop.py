"""BodyLoop: the event loop on which the body of one run of a workflow runs.

It has no clock, no I/O and no threads. Its time is that of the newest outcome which the body was told, and its timers
fire when an outcome says that time has passed: so ``asyncio.sleep``, ``timeout``, ``gather``, ``wait`` and
``TaskGroup`` come out the same each time the body is run again. It runs on the process's own loop, outside of
any task there.
"""

from __future__ import annotations

import asyncio
from asyncio import events
from collections import deque
from collections.abc import Callable, Coroutine, Generator
from contextvars import Context, copy_context
from heapq import heappop, heappush
from typing import Any, Final, TypeVar, TypeVarTuple, Unpack, cast
from zlib import crc32

from actorkit._util.bare_loop import BareLoop, Reach

__all__ = ["BodyLoop", "body_loop"]

T = TypeVar("T")
Ts = TypeVarTuple("Ts")

_CALLS_UNTIL_WAITING_MAX: Final = 1_000_000


class Scheduled(asyncio.TimerHandle):
    """The handle that ``call_soon`` and ``call_at`` return."""

    # It is a TimerHandle to those who ask, and shares nothing with it but the interface.
    __slots__ = ("args", "callback", "context", "when_us")

    def __init__(
        self, callback: Callable[..., object], args: tuple[Any, ...], context: Context, when_us: int = 0
    ) -> None:
        self.callback: Callable[..., object] | None = callback
        self.args = args
        self.context = context
        self.when_us = when_us

    def cancel(self) -> None:
        self.callback = None
        self.args = ()

    def cancelled(self) -> bool:
        return self.callback is None

    def when(self) -> float:
        return self.when_us / 1e6

    def __repr__(self) -> str:
        return f"<call of {self.callback!r}>"

    __hash__ = object.__hash__

    def __eq__(self, other: object) -> bool:
        return self is other


class _Task(asyncio.Task[T]):
    """A task that is hashed by its number: so sets of tasks, as in ``asyncio.wait``, have the same order each time."""

    def __init__(self, coroutine: Any, number: int, **options: Any) -> None:
        # First, since asyncio puts it into a set at once.
        self._number = number
        super().__init__(coroutine, **options)

    def __hash__(self) -> int:
        return self._number


class BodyLoop(BareLoop):
    """Runs the tasks of one body until all of them wait."""

    def __init__(self, owner: object, name: str) -> None:
        """``owner`` is what tasks find by the running loop."""
        self.owner = owner
        self.now_us = 0
        self.on_clock: Callable[[], None] = _nothing
        """Called when the body looks at the time."""
        self.tasks: dict[asyncio.Task[Any], None] = {}
        """The tasks that have not ended, in the order in which they were made."""
        self._ready: deque[Scheduled] = deque()
        self._timers: list[tuple[int, int, Scheduled]] = []
        self._number = crc32(name.encode()) << 24

    # ---------------------------------------------------------------------------------------------- asked by its owner

    def run_until_waiting(self) -> None:
        """Runs whatever can run. Raises ``RuntimeError`` where that has no end."""
        ready = self._ready
        before = events._get_running_loop()  # noqa: SLF001 - made for authors of event loops
        events._set_running_loop(self)  # noqa: SLF001 - as above
        try:
            for _ in range(_CALLS_UNTIL_WAITING_MAX):
                if not ready:
                    return
                call = ready.popleft()
                if call.callback is not None:
                    call.context.run(call.callback, *call.args)
        finally:
            events._set_running_loop(before)  # noqa: SLF001 - as above
        raise RuntimeError("the workflow runs in a circle without waiting for anything")

    @property
    def next_timer_us(self) -> int | None:
        """The time of the first timer, in microseconds since 1970 UTC; ``None``: there is none."""
        timers = self._timers
        while timers and timers[0][2].callback is None:
            heappop(timers)
        return timers[0][0] if timers else None

    def pass_time(self) -> bool:
        """Has the timers fire that are due by now. False: there are none."""
        any_due = False
        while (next_us := self.next_timer_us) is not None and next_us <= self.now_us:
            self._ready.append(heappop(self._timers)[2])
            any_due = True
        return any_due

    def drop(self) -> None:
        """Ends all tasks where they are. What they do on their way out has no effect."""
        before = events._get_running_loop()  # noqa: SLF001 - as above
        events._set_running_loop(self)  # noqa: SLF001 - as above
        try:
            for task in reversed(self.tasks):
                coroutine = cast("Coroutine[Any, Any, Any]", task.get_coro())
                try:
                    coroutine.close()
                except BaseException:  # noqa: BLE001, S110 - it would not let go: it is dropped all the same
                    pass
        finally:
            events._set_running_loop(before)  # noqa: SLF001 - as above
        self.tasks.clear()
        self._ready.clear()
        self._timers.clear()

    # ------------------------------------------------------------------------------------------------ asked by asyncio

    def time(self) -> float:
        """Seconds since 1970 UTC, as of the newest outcome."""
        self.on_clock()
        return self.now_us / 1e6

    def call_soon(
        self, callback: Callable[[Unpack[Ts]], object], *args: *Ts, context: Context | None = None
    ) -> asyncio.Handle:
        call = Scheduled(callback, args, copy_context() if context is None else context)
        self._ready.append(call)
        return call

    def call_later(
        self, delay: float, callback: Callable[[Unpack[Ts]], object], *args: *Ts, context: Context | None = None
    ) -> asyncio.TimerHandle:
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def call_at(
        self, when: float, callback: Callable[[Unpack[Ts]], object], *args: *Ts, context: Context | None = None
    ) -> asyncio.TimerHandle:
        when_us = round(when * 1e6)
        call = Scheduled(callback, args, copy_context() if context is None else context, when_us)
        if when_us <= self.now_us:
            self._ready.append(call)
        else:
            self._number += 1
            heappush(self._timers, (when_us, self._number, call))
        return call

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task(
        self,
        coro: Coroutine[Any, Any, T] | Generator[Any, None, T],
        *,
        name: str | None = None,
        context: Context | None = None,
        **options: Any,
    ) -> asyncio.Task[T]:
        self._number += 1
        options.pop("eager_start", None)
        task: asyncio.Task[T] = _Task(
            coro, self._number, loop=self, name=name, context=copy_context() if context is None else context, **options
        )
        self.tasks[task] = None
        task.add_done_callback(self._ended)
        return task

    def _ended(self, task: asyncio.Task[Any]) -> None:
        self.tasks.pop(task, None)

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Ignores failures that nobody awaits: a body that wants to know of a failure awaits its task."""

    def refusal(self, what: str, reach: Reach) -> Exception:
        return RuntimeError(
            f"the body of a workflow has no {reach.value} (it asked for {what}), since it is run again after each "
            "interruption: put that into an async function marked with @step, and await it"
        )

    def _has_no_life(self, *_: Any, **__: Any) -> Any:
        """Refuses to manage the loop: only the runner of the body starts and ends it."""
        raise self.refusal("the loop's own life cycle", Reach.THREADS)

    run_forever = run_until_complete = stop = close = shutdown_asyncgens = shutdown_default_executor = _has_no_life
    set_task_factory = set_exception_handler = set_debug = default_exception_handler = _has_no_life

    def get_task_factory(self) -> None:
        return None

    def get_exception_handler(self) -> None:
        return None

    def get_debug(self) -> bool:
        return False

    def is_running(self) -> bool:
        return True

    def is_closed(self) -> bool:
        return False


def body_loop() -> BodyLoop | None:
    """The loop of the body that runs here, if one does."""
    loop = events._get_running_loop()  # noqa: SLF001 - does not raise
    return loop if isinstance(loop, BodyLoop) else None


def _nothing() -> None:
    pass
