"""Errors for HTTP clients: problem details (RFC 9457), for whatever framework answers it.

A call on an entity ends in one of a few ways, and each has its status here. In a handler of aiohttp::

    except ActorkitError as error:
        problem = Problem.of(error)
        return web.Response(
            status=problem.status, headers=problem.headers, body=problem.json(), content_type=problem.media_type
        )
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, ClassVar

import msgspec

from actorkit.errors import (
    HandlerFailed,
    IdempotencyKeyReused,
    InvalidId,
    JournalUnavailable,
    OutcomeUnknown,
    Overloaded,
    RecoveryFailed,
    Rejected,
    StepFailed,
    Unavailable,
    ValueTooLarge,
)

__all__ = ["Problem"]


class Problem(Exception):
    """A problem as its client gets it. Handlers may raise it for what they find themselves."""

    media_type: ClassVar = "application/problem+json"

    def __init__(
        self,
        status: int,
        name: str,
        detail: str,
        *,
        retryable: bool = False,
        headers: Mapping[str, str] | None = None,
        members: Mapping[str, Any] | None = None,
    ) -> None:
        """``name`` is for programs, as in ``sold-out``, and ``detail`` for people. ``retryable``: the same request may
        be sent again as it is. ``members`` are further facts for programs."""
        super().__init__(status, name, detail)
        self.status = status
        self.name = name
        self.detail = detail
        self.retryable = retryable
        self.headers = dict(headers or {})
        self.members = dict(members or {})

    @classmethod
    def of(cls, error: Exception, *, statuses: Mapping[str, int] | None = None, keyed: bool = False) -> Problem:
        """Returns the problem for an error that a call has ended with.

        ``statuses`` has those of the application's own refusals by their ``code``, where that is not 409. ``keyed``:
        the request has an idempotency key, so that it may be repeated whatever became of it. The text of an error that
        nobody has foreseen may hold anything, and is not shown: log it.
        """
        match error:
            case Problem():
                return error
            case IdempotencyKeyReused():
                return cls(422, "idempotency-key-reused", "the key came with another request before: take a new one")
            case InvalidId():
                return cls(400, "invalid-request", str(error))
            case StepFailed():
                # Its text quotes the step's last exception, which may contain an internal address or a key.
                status = (statuses or {}).get(error.code, 502)
                return cls(status, error.code, "a service that this request depends on has failed")
            case ValueTooLarge():
                return cls(413, "request-too-large", str(error))
            case Rejected():
                status = (statuses or {}).get(error.code, 409)
                return cls(status, error.code, error.reason or _title(error.code), members=error.details)
            case Overloaded():
                retry_after_s = max(1, math.ceil(error.retry_after_s))
                return cls(429, "overloaded", str(error), retryable=True, headers={"Retry-After": str(retry_after_s)})
            case Unavailable() | JournalUnavailable() if not isinstance(error, HandlerFailed | RecoveryFailed):
                return cls(503, "unavailable", str(error), retryable=True)
            case OutcomeUnknown():
                advice = "repeat it with the same key" if keyed else "look before you repeat it"
                return cls(504, "outcome-unknown", f"it is not known whether it was done: {advice}", retryable=keyed)
            case _:
                return cls(500, "internal-error", "the request ran into a defect of the service, and was not executed")

    def __str__(self) -> str:
        return f"{self.name}: {self.detail}"

    def json(self) -> bytes:
        """The body of the answer, whose content type is ``media_type``."""
        said = {
            "type": f"/problems/{self.name}",
            "title": _title(self.name),
            "status": self.status,
            "detail": self.detail,
            "retryable": self.retryable,
        }
        return msgspec.json.encode({**self.members, **said}, enc_hook=str)


def _title(name: str) -> str:
    return name.rpartition(".")[2].replace("-", " ").capitalize()
