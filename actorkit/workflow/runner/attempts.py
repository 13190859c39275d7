"""Runs one attempt of a step function on the node that owns its run."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from actorkit._util.spans import tracing
from actorkit.workflow.attempt.invocation import invoke
from actorkit.workflow.attempt.scope import Attempt
from actorkit.workflow.attempt.time_limit import TimeLimit
from actorkit.workflow.attempt.work import FunctionCall
from actorkit.workflow.model.failures import mark_permanent
from actorkit.workflow.output import Channels, TooManyParts
from actorkit.workflow.per_node.services import RunServices
from actorkit.workflow.runner.claims import prepare_claim
from actorkit.workflow.runner.open_step import Job


async def run_attempt(
    services: RunServices,
    stream: str,
    channels: Channels,
    job: Job,
    work: FunctionCall,
    key: Callable[[], str],
    history: int,
) -> object:
    """Run one attempt and return its result. This sets context variables, so the caller must give it its own task."""
    step, began_s = job.step, services.loop.time()
    attempt = job.current = Attempt(stream, step.name, job.attempt, partial(channels.take_back, step.key))
    attempt.progress, attempt.reason = job.progress, step.reason
    if work.transaction is not None:
        attempt.claim = prepare_claim(services, job, history)
    if work.timeout_s is not None:
        attempt.limit = TimeLimit(work.timeout_s, services.settings.open_timeout_s, job.cancel)
    publish = partial(_publish, channels, job, attempt)
    try:
        if tracing.tracer is None:
            return await invoke(services, attempt, work, step.trace, key, publish)
        with tracing.tracer.step(stream, step.name, job.attempt, step.trace, services.clock.wall_us()):
            return await invoke(services, attempt, work, step.trace, key, publish)
    finally:
        services.step_seconds.observe(services.loop.time() - began_s)


def _publish(channels: Channels, job: Job, attempt: Attempt, part: bytes, channel: str) -> None:
    if not job.is_stopped and job.current is attempt:
        try:
            channels.tail(channel).publish(job.step.key, part)
        except TooManyParts as error:
            mark_permanent(error)
            raise
