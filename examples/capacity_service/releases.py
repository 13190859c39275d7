"""Tells whether a rolling deploy still has nodes of the previous release."""

from __future__ import annotations

from typing import Final

from actorkit import ActorSystem

__all__ = ["has_nodes_before_0_6"]

_SUPPORTS: Final = "actorkit.supports.release_0_6;"


def has_nodes_before_0_6(system: ActorSystem) -> bool:
    """Return whether a node runs that lacks ``Pool.depart`` and ``Pool.arrive``, and ignores a dry run."""
    return any(_SUPPORTS not in member.supports for member in system.members if not member.client)
