"""Settings of workflows."""

from __future__ import annotations

import msgspec

from actorkit.errors import ConfigurationError

__all__ = ["WorkflowSettings"]


class WorkflowSettings(msgspec.Struct, frozen=True, kw_only=True):
    """Settings for running workflows on this node."""

    runs_max: int = 10_000
    """Runs under way here at the same time; others wait in the journal. About 20 KiB each. Runs that only wait for a
    signal, a far time or other runs do not count."""

    functions_max: int = 1_000
    """Functions marked with ``@step`` that run here at the same time; others wait."""

    threads_max: int = 32
    """Plain ``def`` steps that run on this node at the same time, each in a thread. Further ones wait, and do not count
    against ``functions_max``."""

    stop_timeout_s: float = 10.0
    """How long a stopping system waits for its running ``def`` steps, and then for each dependency to close."""

    call_deadline_s: float = 10.0
    """The wait for an entity's answer, after which the step calls it again under the same key."""

    retry_first_s: float = 0.02
    """A step that has failed is begun again after this time, which doubles each time."""

    retry_max_s: float = 30.0
    """The most that passes between two attempts."""

    linger_s: float = 5.0
    """A run that waits for a time further away than this leaves memory until then. A run that waits for other
    runs leaves memory after this time for each of them."""

    outcomes_max: int = 100_000
    """Outcomes in the history of one run: with more of them it is held. Each is told again when the run is taken up
    after an interruption, at about 20 µs; ``run.again`` begins a new history. Retrying a run that is held for its
    length allows as many outcomes again."""

    def __post_init__(self) -> None:
        if self.threads_max < 1:
            raise ConfigurationError(f"WorkflowSettings.threads_max must be at least 1, not {self.threads_max}")
