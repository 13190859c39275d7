"""The wording of deprecations and removals, and the line of user code that a warning points at."""

from __future__ import annotations

import inspect
import warnings

__all__ = ["deprecated", "deprecation", "removed"]

_NOT_THE_USER = ("actorkit", "importlib", "typing")
_GUIDE = "See docs/how-to/upgrade-actorkit.md."


def deprecation(what: str, advice: str) -> str:
    """Return the message of a deprecation."""
    return f"{what} is deprecated: {advice}. {_GUIDE}"


def deprecated(what: str, advice: str) -> None:
    """Emit a ``DeprecationWarning`` at the innermost line outside actorkit."""
    level, frame = 1, inspect.currentframe()
    while frame is not None:
        file = frame.f_code.co_filename
        # The warnings module does not count the frames of the import system.
        if not ("importlib" in file and "_bootstrap" in file):
            if str(frame.f_globals.get("__name__")).partition(".")[0] not in _NOT_THE_USER:
                break
            level += 1
        frame = frame.f_back
    warnings.warn(deprecation(what, advice), DeprecationWarning, stacklevel=level)


def removed(what: str, advice: str) -> str:
    """Return the error message for something that could not be kept."""
    return f"{what} is no longer supported: {advice}. {_GUIDE}"
