"""The errors of other libraries that reject a run, where any other error would hold it. Integrations list them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from actorkit.errors import Rejected

__all__ = ["as_rejection", "treat_as_rejection"]

_CONVERSIONS: Final[dict[type[BaseException], Callable[[BaseException], Rejected]]] = {}


def treat_as_rejection(cls: type[BaseException], convert: Callable[[BaseException], Rejected]) -> None:
    """Has a run end with ``convert(error)`` if such an error leaves its function. The function can still catch it."""
    _CONVERSIONS[cls] = convert


def as_rejection(error: BaseException) -> BaseException:
    """Returns the rejection that the error stands for, or else the error."""
    for cls, convert in _CONVERSIONS.items():
        if isinstance(error, cls):
            return convert(error)
    return error
