"""Errors that are no longer raised, so that ``except`` clauses that name them keep working."""

from __future__ import annotations

from collections.abc import Mapping
from functools import wraps
from typing import Any, Final

from actorkit._compat.patching import extend
from actorkit._compat.warning import deprecated
from actorkit.errors import ActorkitError, Rejected, Unavailable

__all__ = ["CallCycle", "CallingOutAfterEmit", "DeprecatedRejected"]

_rebuild: Final = Rejected.rebuild


class CallCycle(Unavailable):
    """No longer raised: entities do not wait for each other."""

    retryable = False


class CallingOutAfterEmit(ActorkitError, RuntimeError):
    """No longer raised: entities do not wait for each other."""

    def __init__(self, target: str) -> None:
        super().__init__(target)
        self.target = target


@extend(Rejected)
class DeprecatedRejected:
    """Accepts the former arguments of ``Rejected.rebuild``, which pickles of earlier releases also pass."""

    @staticmethod
    @wraps(_rebuild)
    def rebuild(code: str, attributes: Mapping[str, Any] | str, args: Any = ()) -> Rejected:
        if isinstance(attributes, str):
            deprecated("Rejected.rebuild(code, reason, details)", "use Rejected.rebuild(code, attributes, args)")
            return _rebuild(code, {"reason": attributes, "details": dict(args)}, (attributes,))
        return _rebuild(code, attributes, args)
