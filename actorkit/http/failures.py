"""Turns errors into problem documents that are true and reveal nothing of the cluster."""

from __future__ import annotations

from collections.abc import Mapping

from actorkit.errors import (
    HandlerFailed,
    JournalUnavailable,
    OutcomeUnknown,
    Overloaded,
    RecoveryFailed,
    RunTerminated,
    Unanswered,
    Unavailable,
)
from actorkit.logs import get_logger
from actorkit.problems import Problem

_log = get_logger("actorkit.http")


def problem_of(error: Exception, where: str, statuses: Mapping[str, int], *, wrote: bool, keyed: bool) -> Problem:
    """Convert an error, and log an unexpected one. ``wrote`` means that a write may have been sent before it."""
    problem = Problem.of(error, statuses=statuses, keyed=keyed)
    match error:
        case Problem():
            pass
        case HandlerFailed() | RecoveryFailed():
            log_failure(where, error)
        case OutcomeUnknown() if not wrote:
            return Problem(503, "unavailable", "The request was not answered in time.", retryable=True)
        case Unavailable() | JournalUnavailable() | Overloaded():
            # The error's text may have the address of a node or a database.
            problem.detail = "The request was not executed. Send it again later."
        case RunTerminated():
            problem.detail = "The run was terminated."
        case Unanswered():
            problem.detail = "The run has received the request, but will not answer it. It may have taken effect."
        case _ if problem.name == "internal-error":
            log_failure(where, error)
            if wrote:
                problem.detail = "It is unknown whether the request was executed, because of an internal error."
        case _:
            pass
    return problem


def log_failure(where: str, error: Exception) -> None:
    _log.error("http.request_failed", route=where, exc_info=error)
