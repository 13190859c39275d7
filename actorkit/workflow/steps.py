"""Steps: functions with effects outside of actorkit, which a workflow awaits."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Coroutine
from contextvars import ContextVar
from functools import partial, update_wrapper
from typing import Any, Final, Generic, ParamSpec, TypeVar, overload

from actorkit.errors import DeclarationError
from actorkit.persistence.signatures import Signature
from actorkit.workflow.execution import current_execution
from actorkit.workflow.parts import encode_part
from actorkit.workflow.work import FunctionCall

__all__ = ["StepFunction", "publish", "publisher", "step", "step_key", "under_key", "visible_names"]

P = ParamSpec("P")
R = TypeVar("R")

under_key: Final[ContextVar[Callable[[], str]]] = ContextVar("actorkit_step_key")
"""Makes the key of the step that runs here."""
publisher: Final[ContextVar[Callable[[bytes], None]]] = ContextVar("actorkit_publisher")


class StepFunction(Generic[P, R]):
    """A function marked with ``@step``. Awaited in a workflow it is a step of it; anywhere else it is the function."""

    def __init__(
        self, function: Callable[P, Coroutine[Any, Any, R]], *, name: str, attempts: int | None, timeout_s: float | None
    ) -> None:
        if not inspect.iscoroutinefunction(function):
            raise DeclarationError(
                f"@step decorates an async function, not {function!r}: where a library blocks, call it by "
                "await asyncio.to_thread(...)"
            )
        if (attempts is not None and attempts < 1) or (timeout_s is not None and timeout_s <= 0):
            raise DeclarationError(f"{function.__qualname__} needs at least one attempt, and some time for each")
        self.function = function
        self.name = name or function.__name__
        self.attempts = attempts
        self.timeout_s = timeout_s
        self.signature = Signature(function.__module__, function, visible_names(function), bound=False)
        update_wrapper(self, function)

    async def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        execution = current_execution()
        if execution is None:
            return await self.function(*args, **kwargs)
        signature = self.signature
        bound = signature.bind(args, kwargs)
        # What is run may change its arguments, and runs again where it fails: it gets fresh ones each time.
        kept = bound if signature.arguments_are_values else signature.encode(bound)
        work = FunctionCall(partial(self._begin, kept), self.attempts, self.timeout_s)
        result: R = await execution.begin_step(self.name, signature.digest(bound), work, signature.reply).future
        return result

    def _begin(self, kept: tuple[Any, ...] | bytes) -> Coroutine[Any, Any, R]:
        bound = self.signature.decode(kept) if isinstance(kept, bytes) else kept
        begun: Coroutine[Any, Any, R] = self.signature.taking_bound(self.function)(*bound)
        return begun


@overload
def step(function: Callable[P, Coroutine[Any, Any, R]], /) -> StepFunction[P, R]: ...
@overload
def step(
    *, name: str = "", attempts: int | None = None, timeout_s: float | None = None
) -> Callable[[Callable[P, Coroutine[Any, Any, R]]], StepFunction[P, R]]: ...
def step(
    function: Any = None, /, *, name: str = "", attempts: int | None = None, timeout_s: float | None = None
) -> Any:
    """Declares an async function whose outcome a workflow keeps: what it does outside happens **at least once**.

    ::

        @step(timeout_s=30)
        async def charge_card(card: str, cents: int) -> str:
            return await payments.charge(card, cents, idempotency_key=step_key())

    ``raise Rejected`` ends it with a refusal. After any other error it is tried again, after 20 ms at first and up to
    30 s later, for ever; or ``attempts`` times, and then it is refused with ``StepFailed``, though it may have
    happened. Attempts count across restarts. When the workflow stops waiting for the step, the attempt is cancelled.
    ``timeout_s`` limits one attempt. Its arguments and its result are stored, so they are declared and encodable, as a
    command's are. ``name`` keeps its outcomes known where the function is renamed.
    """
    if function is not None:
        return StepFunction(function, name=name, attempts=attempts, timeout_s=timeout_s)
    return partial(StepFunction, name=name, attempts=attempts, timeout_s=timeout_s)


def step_key() -> str:
    """The key of the step that runs here: the same for all attempts, also by other processes. Give it to whoever is
    called, so that they do it once. Raises ``RuntimeError`` outside of a workflow's step."""
    key = under_key.get(None)
    if key is None:
        raise RuntimeError("there is a step_key() only in a function marked with @step that a workflow has awaited")
    return key()


def publish(part: object) -> None:
    """Says something in a function marked with ``@step``, before it has ended: a word, a line, how far it is.

    Whoever listens by ``system.get(answer, "a-1").parts()`` hears it at once. Numbers, text, bytes, dates, and lists or
    maps of these, of up to 64 KiB; one step of a run publishes at a time. Where no workflow has awaited the function,
    nobody hears it.
    """
    say = publisher.get(None)
    if say is not None:
        say(encode_part(part))


def visible_names(function: Callable[..., Any]) -> dict[str, Any]:
    """The names that are visible where the function is defined, for annotations that are strings."""
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_globals.get("__name__") == function.__module__ and frame.f_code.co_name != "<module>":
            return dict(frame.f_locals)
        frame = frame.f_back
    return {}
