"""Errors that only 0.1.0 raised. They exist so that ``except`` clauses that name them keep working."""

from __future__ import annotations

from actorkit.errors import ActorkitError, Unavailable


class CallCycle(Unavailable):
    """Never raised: entities do not wait for each other."""

    retryable = False


class CallingOutAfterEmit(ActorkitError, RuntimeError):
    """Never raised: entities do not wait for each other."""

    def __init__(self, target: str) -> None:
        super().__init__(target)
        self.target = target
