"""The context variables through which a running step reaches its run and its system."""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from typing import Final

__all__ = ["publisher", "under_key"]

under_key: Final[ContextVar[Callable[[], str]]] = ContextVar("actorkit_step_key")
"""Makes the key of the step that runs here."""
publisher: Final[ContextVar[Callable[[bytes], None]]] = ContextVar("actorkit_publisher")
"""Publishes an encoded part for the step that runs here."""
