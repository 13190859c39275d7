"""The context variables through which a running step reaches its run and its system."""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from typing import Final, NamedTuple

__all__ = ["Attempt", "current_attempt", "publisher", "under_key"]


class Attempt(NamedTuple):
    """One attempt of a step."""

    number: int
    """Counts from 1, across restarts."""
    take_back_parts: Callable[[], None]
    """Drops the parts that this attempt has published."""


current_attempt: Final[ContextVar[Attempt]] = ContextVar("actorkit_attempt")
under_key: Final[ContextVar[Callable[[], str]]] = ContextVar("actorkit_step_key")
"""Makes the key of the step that runs here."""
publisher: Final[ContextVar[Callable[[bytes, str], None]]] = ContextVar("actorkit_publisher")
"""Publishes an encoded part in a channel, for the step that runs here."""
