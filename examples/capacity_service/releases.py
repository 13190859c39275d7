"""Tells whether a rolling deploy still has nodes of the previous release."""

from __future__ import annotations

from typing import Final

from actorkit import ActorSystem

__all__ = ["has_nodes_before_0_6"]

_PROTOCOL_OF_0_5: Final = 5
"""The newest version of the wire protocol that actorkit 0.5.0 supports."""


def has_nodes_before_0_6(system: ActorSystem) -> bool:
    """Return whether a node runs that lacks ``Pool.depart`` and ``Pool.arrive``, and ignores a dry run."""
    # A member without a readable record has no address and states no version. It runs none of our calls.
    return any(each.protocol <= _PROTOCOL_OF_0_5 for each in system.members if each.address and not each.client)
