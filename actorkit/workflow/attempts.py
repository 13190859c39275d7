"""Runs one attempt of a step function: in its context, inside the hooks, and under its time limit."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial

from actorkit._util.bare_loop import BareLoop
from actorkit._util.spans import tracing
from actorkit.call_context import ambient
from actorkit.errors import HoldRun, Rejected
from actorkit.workflow.dependencies import step_dependencies
from actorkit.workflow.django_connections import recover_django
from actorkit.workflow.failures import mark_permanent
from actorkit.workflow.hooks import await_with_hooks, hooks
from actorkit.workflow.jobs import Job
from actorkit.workflow.parts import Channels, TooManyParts
from actorkit.workflow.scope import Attempt, current_attempt, publisher, under_key
from actorkit.workflow.services import RunServices
from actorkit.workflow.threads import step_threads
from actorkit.workflow.time_limit import TimeLimit
from actorkit.workflow.work import FunctionCall

__all__ = ["run_attempt"]


async def run_attempt(
    services: RunServices, stream: str, channels: Channels, job: Job, work: FunctionCall, key: Callable[[], str]
) -> object:
    """Run one attempt and return its result. This sets context variables, so the caller must give it its own task."""
    step, began_s = job.step, services.loop.time()
    attempt = job.current = Attempt(stream, step.name, job.attempt, partial(channels.take_back, step.key))
    attempt.progress = job.progress
    try:
        if tracing.tracer is None:
            return await _run(services, channels, job, attempt, work, key)
        with tracing.tracer.step(stream, step.name, job.attempt, step.trace, services.clock.wall_us()):
            return await _run(services, channels, job, attempt, work, key)
    finally:
        services.step_seconds.observe(services.loop.time() - began_s)


async def _run(
    services: RunServices, channels: Channels, job: Job, attempt: Attempt, work: FunctionCall, key: Callable[[], str]
) -> object:
    step = job.step
    ambient.set(step.trace)
    under_key.set(key)
    publisher.set(partial(_publish, channels, job, attempt))
    current_attempt.set(attempt)
    step_dependencies.set(services.dependencies)
    step_threads.set(services.threads)
    limit = None
    if work.timeout_s is not None:
        limit = attempt.limit = TimeLimit(work.timeout_s, services.settings.open_timeout_s, job.cancel)
        limit.start()
    try:
        if hooks:
            begin = partial(services.begin_function, step.name, work)
            result = await await_with_hooks(attempt, begin, has_thread=work.slot == "thread")
        else:
            result = await services.begin_function(step.name, work)
    except (Exception, asyncio.CancelledError) as error:
        if isinstance(error, Exception) and work.slot == "task" and not isinstance(services.loop, BareLoop):
            await recover_django(error)
        if limit is None or not limit.exceeded or isinstance(error, Rejected | HoldRun):
            raise
        raise TimeoutError(limit.exceeded) from None
    finally:
        if limit is not None:
            limit.stop()
    if limit is not None and limit.exceeded:
        # The function has swallowed its cancellation, so its result may be partial.
        raise TimeoutError(limit.exceeded)
    return result


def _publish(channels: Channels, job: Job, attempt: Attempt, part: bytes, channel: str) -> None:
    if not job.is_stopped and job.current is attempt:
        try:
            channels.tail(channel).publish(job.step.key, part)
        except TooManyParts as error:
            mark_permanent(error)
            raise
