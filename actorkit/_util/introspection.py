"""Reads the signatures of users' functions in the same way on each supported Python."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from typing import Any

__all__ = ["signature_of"]

_OPTIONS: dict[str, Any] = {}
if sys.version_info >= (3, 14):
    from annotationlib import Format

    _OPTIONS["annotation_format"] = Format.FORWARDREF


def signature_of(function: Callable[..., Any]) -> inspect.Signature:
    """Like ``inspect.signature``, which since Python 3.14 raises ``NameError`` for an annotation that is undefined.

    Such a name may be imported only for type checkers, or be defined further down in its module.
    """
    return inspect.signature(function, **_OPTIONS)
