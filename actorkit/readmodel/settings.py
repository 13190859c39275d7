"""Settings of the read model."""

from __future__ import annotations

from actorkit._compat.settings import RetiredReadModelSettings

__all__ = ["ReadModelSettings"]


class ReadModelSettings(RetiredReadModelSettings, frozen=True, kw_only=True):
    """Settings for replicating published values to all nodes of a cluster."""

    flush_s: float = 0.01
    """The time for which changes gather before they are sent to all other nodes; with more than ten of these as much
    longer, so that a node always sends about as many messages. Longer: fewer, larger messages and less work for each
    change, and everything is seen so much later on other nodes."""
    round_s: float = 0.25
    """The interval at which a node asks ``round_peers`` others for their versions. It decides how old ``as_of`` says
    that an answer may be (about ``round_s * (nodes - 1) / round_peers``), and how soon what was lost is repaired. An
    answer has some 12 bytes for each shard."""
    round_peers: int = 2
    """The number of peers asked in a round."""
    batch_bytes: int = 1 << 16
    """The most that is sent to a peer before it has answered. What has changed meanwhile is sent as it is then, so this
    and the number of keys bound what waits, however many changes there are. Larger: a joining node far away has all
    sooner; each batch keeps its receiver's loop busy (64 KiB of small values for some 5 ms)."""
    answer_timeout_s: float = 5.0
    """The longest wait for a peer's answer: then updates sent to it count as lost, and others are asked instead."""
    position_s: float = 2.0
    """The interval at which each document notes how much of its shard's log it shows, which is what a new owner need
    not read again. It is a read of the records of the shards that this node has."""
    adoption_wait_s: float = 2.0
    """The time that a node that has taken a shard over waits for others to say how much of its log they show, where it
    does not know that itself, before it reads all entities of the shard instead."""
