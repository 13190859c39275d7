"""Runs one operation of an agent, such as a model request or a tool call, as a step."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from functools import partial
from typing import Any, Final, ParamSpec, TypeVar

from pydantic_ai import Agent
from pydantic_ai.durable_exec import model_error_retry_after, record_durable_unit

from actorkit._util.bare_loop import InlineExecutor
from actorkit.errors import Rejected
from actorkit.pydantic_ai.failures import OperationFailed, is_permanent, stored_failure
from actorkit.workflow.run import current_run
from actorkit.workflow.scope import current_attempt
from actorkit.workflow.threads import in_thread

__all__ = ["run_operation"]

P = ParamSpec("P")
T = TypeVar("T")

_WAIT_MAX_S: Final = 60.0


async def run_operation(name: str, body: Callable[[], Awaitable[object]], attempts: int) -> Any:
    """Runs ``body`` as a step of the current run, and returns its JSON result.

    An error of Pydantic AI is raised with its class and fields, also on replay, because fallbacks depend on them.
    """
    operation = _Operation(body, attempts)
    try:
        result = await current_run().step(name, operation.attempt, returns=bytes, attempts=attempts)
    except Rejected as rejection:
        record_durable_unit(executed=operation.has_run)
        if isinstance(rejection, OperationFailed):
            raise rejection.original() from None
        raise
    record_durable_unit(executed=operation.has_run)
    return json.loads(result)


class _Operation:
    """The attempts of one operation in this process."""

    def __init__(self, body: Callable[[], Awaitable[object]], attempts: int) -> None:
        self._body = body
        self._attempts = attempts
        self._wait_s = 0.0
        self.has_run = False

    async def attempt(self) -> bytes:
        # The retries of steps begin after milliseconds, which is too soon for an overloaded provider.
        await asyncio.sleep(self._wait_s)
        self.has_run = True
        attempt, threads = current_attempt.get(), _Threads()
        try:
            with Agent.using_thread_executor(threads):
                result = await self._body()
        except asyncio.CancelledError:
            await threads.finish()
            raise
        except Rejected:
            raise
        except Exception as error:
            attempt.take_back_parts()
            if is_permanent(error) or attempt.number >= self._attempts:
                raise stored_failure(error) from error
            asked_s = model_error_retry_after(error, maximum=_WAIT_MAX_S)
            self._wait_s = max(asked_s or 0.0, min(2.0 ** min(attempt.number - 1, 10), _WAIT_MAX_S))
            raise
        return json.dumps(result, ensure_ascii=False, separators=(",", ":")).encode(errors="surrogatepass")


class _Threads(InlineExecutor):
    """Runs the plain ``def`` tools of one attempt in the system's thread pool."""

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[Any]] = set()

    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        future: Future[T] = Future()
        task = asyncio.create_task(in_thread(partial(fn, *args, **kwargs)))
        self._tasks.add(task)
        task.add_done_callback(partial(self._ended, future))
        return future

    def _ended(self, future: Future[T], task: asyncio.Task[T]) -> None:
        self._tasks.discard(task)
        error = asyncio.CancelledError() if task.cancelled() else task.exception()
        if future.set_running_or_notify_cancel():
            if error is None:
                future.set_result(task.result())
            else:
                future.set_exception(error)

    async def finish(self) -> None:
        """Waits for the threads that have started, so that no compensation overtakes them."""
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)
