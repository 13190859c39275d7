"""The delays between the attempts of one run's steps."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Final

from actorkit._util.unix_time import from_unix_us
from actorkit.workflow.attempt.retries import next_delay_s
from actorkit.workflow.model.texts import storable
from actorkit.workflow.per_node.services import RunServices
from actorkit.workflow.runner.open_step import Job

_STORED_MIN_S: Final = 1.0
_STORED_FAILURES: Final = 100
"""After so many failures, only a delay above ``retry_max_s`` is stored, or an outage would flood the journal."""
_TIMER_MAX_S: Final = 60.0
"""The wall clock is read again at this interval, in case it was adjusted."""


def plan_retry(services: RunServices, job: Job, asked_s: float | None) -> float:
    """Return the delay after a failure, and set ``job.due_us`` if the delay has to be stored."""
    retry, settings = job.retry, services.settings
    delay_s = next_delay_s(retry, job.failed, asked_s, settings, services.randomness.uniform)
    if retry and delay_s >= _STORED_MIN_S and (job.failed <= _STORED_FAILURES or delay_s > settings.retry_max_s):
        job.due_us = services.clock.wall_us() + int(delay_s * 1e6)
    return delay_s


def wait_until_due(services: RunServices, job: Job, wake: Callable[[Job], None]) -> bool:
    """Set the job's timer and return True if ``job.due_us`` is still ahead. ``wake`` has to ask again."""
    left_s = (job.due_us - services.clock.wall_us()) / 1e6
    if left_s > 0:
        job.attempt, job.timer = job.spent, services.loop.call_later(min(left_s, _TIMER_MAX_S), wake, job)
    else:
        job.due_us = 0
    return left_s > 0


def describe_delays(jobs: Iterable[Job]) -> Iterator[str]:
    """Yield the entries of ``RunStatus.waiting_for`` for delayed steps."""
    for job in jobs:
        yield storable(f"attempt {job.spent + 1} of {job.step.name} at {from_unix_us(job.due_us):%Y-%m-%dT%H:%M:%SZ}")
