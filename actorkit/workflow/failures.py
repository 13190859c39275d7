"""Tells the errors of a step that no retry can cure from those that may pass. Pure."""

from __future__ import annotations

import re
from typing import Final

from actorkit.errors import (
    ConfigurationError,
    DeclarationError,
    HandlerFailed,
    HoldRun,
    SealedValueInvalid,
    SubjectErased,
    ValueTooLarge,
)

__all__ = ["KEEPS_INTERRUPTING", "mark_permanent", "permanent_cause"]

KEEPS_INTERRUPTING: Final = "a step keeps stalling or killing its node"
"""How the reason begins for which such a run is held. A node that acquires the run's shard does not retry it."""

_PERMANENT: Final = (HoldRun, SubjectErased, SealedValueInvalid, ValueTooLarge, DeclarationError, ConfigurationError)
# Only the text of a handler's failure travels between nodes.
_PERMANENT_IN_HANDLER: Final = re.compile(r"\w+ failed \(ValueTooLarge: |its reply cannot be encoded: ")
_MARK: Final = "_actorkit_is_permanent"
_CAUSES_MAX: Final = 1_000


def mark_permanent(error: BaseException) -> None:
    """Marks an error of a built-in class, such as the ``TypeError`` for a part that is too large."""
    setattr(error, _MARK, True)


def permanent_cause(error: BaseException) -> BaseException | None:
    """Returns the error that makes a retry useless: ``error``, an explicit cause of it, or a member of its group."""
    errors = [error]
    for each in errors:
        if isinstance(each, _PERMANENT) or _MARK in vars(each):
            return each
        if isinstance(each, HandlerFailed):
            # Any other failure of a handler may pass when the entity's state changes, or its node is upgraded.
            if _PERMANENT_IN_HANDLER.match(each.why):
                return each
        elif len(errors) < _CAUSES_MAX:
            errors += each.exceptions if isinstance(each, BaseExceptionGroup) else ()
            errors += filter(None, [each.__cause__])
    return None
