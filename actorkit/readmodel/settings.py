"""Settings of the read model."""

from __future__ import annotations

from actorkit._util.retired_settings import RetiredReadModelSettings

__all__ = ["ReadModelSettings"]


class ReadModelSettings(RetiredReadModelSettings, frozen=True, kw_only=True):
    """Settings for replicating published values to all nodes of a cluster."""

    flush_s: float = 0.01
    """How long changes of views are collected before they are sent to the other nodes. With more than ten peers the
    time grows in proportion. A longer time sends fewer, larger messages, and other nodes see changes later.
    """
    round_s: float = 0.25
    """The interval at which a node compares the versions of its views with `round_peers` other nodes. It determines how
    soon lost updates are repaired, and the lag that `ActorSystem.read_model_age_s` reports, which is about
    `round_s * (nodes - 1) / round_peers`. A reply has about 12 bytes per shard.
    """
    round_peers: int = 2
    """The number of random peers with which a node compares the versions of its views every `round_s`."""
    batch_bytes: int = 1 << 16
    """The maximum unacknowledged data sent to one peer. Changes that wait are merged by key, so the backlog is bounded
    by the number of keys. Larger batches let a distant node catch up sooner, but block its event loop for longer (about
    5 ms for 64 KiB of small values).
    """
    answer_timeout_s: float = 5.0
    """How long a node waits for a peer's reply before it treats its updates to that peer as lost, and asks others."""
    position_s: float = 2.0
    """The interval at which a node records how much of each shard's log the read model reflects, so that a new owner
    can skip that part. Each time, the node reads the last position of its shards from the journal.
    """
    waiting_max: int = 10_000
    """The maximum number of callers that wait for a version in one view. Further ones get `Overloaded`."""
    subscribers_max: int = 1_000
    """The maximum number of open `changes()` subscriptions to one view. Further ones get `Overloaded`."""
    adoption_wait_s: float = 2.0
    """How long the new owner of a shard waits to learn from other nodes how much of the shard's log the read model
    reflects. If no node tells it in time, it replays all entities of the shard.
    """
