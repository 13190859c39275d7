"""Settings of membership."""

from __future__ import annotations

from actorkit._compat.settings import RetiredClusterSettings

__all__ = ["ClusterSettings"]


class ClusterSettings(RetiredClusterSettings, frozen=True, kw_only=True):
    """Settings that decide how soon nodes notice that one is gone. All nodes have the same."""

    lease_s: float = 3.0
    """A node that has not announced itself for so long is gone, and others take its shards. Shorter: quicker take-over
    after a crash, and less patience with a process that pauses."""

    announce_s: float = 1.0
    """The interval between a node's announcements in the store; at most a third of ``lease_s``, so that two may fail.
    One small write each time."""

    clock_rate_error: float = 0.05
    """The fraction by which our clock may run faster or slower than others: an owner counts its lease as that much
    shorter."""

    patience_s: float = 1.5
    """The time given to two nodes that both reach the store, but not each other, before one of them has to go. Longer:
    short interruptions move no shards, and calls between these two wait for longer."""
