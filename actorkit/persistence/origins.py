"""The two built-in events that replace all earlier events of an entity. Recovery starts at the newest of them."""

from __future__ import annotations

from typing import Final

from actorkit.journal.protocols import NewEvent

__all__ = ["CHECKPOINT_NAME", "DELETED", "ORIGIN_NAMES"]

DELETED: Final = NewEvent("actorkit.Deleted", 1, b"\x80")
CHECKPOINT_NAME: Final = "actorkit.Checkpoint"
ORIGIN_NAMES: Final = frozenset({DELETED.type, CHECKPOINT_NAME})
