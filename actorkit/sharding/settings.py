"""Settings of sharding."""

from __future__ import annotations

from actorkit._util.retired_settings import RetiredShardingSettings

__all__ = ["ShardingSettings"]


class ShardingSettings(RetiredShardingSettings, frozen=True, kw_only=True):
    """Settings for shard ownership, routing, passivation, and the delivery of messages and reminders."""

    acquire_timeout_s: float = 3.0
    """The time limit for acquiring or giving up shards, after which the node retries. If the store is always slower
    than this, the node never owns a shard.
    """

    acquire_retry_s: float = 0.25
    """The longest wait before a node tries again to acquire a shard that another node still owns."""

    buffer_max_calls: int = 10_000
    """The maximum number of calls that wait for one shard to become ready or for its entities to be activated. Beyond
    it, the call that would wait longest gets `Overloaded`.
    """

    calls_max: int = 100_000
    """The maximum number of calls on one node that wait for a shard's owner or for another node's reply, at about 1 KiB
    each. Further calls get `Overloaded`.
    """

    remote_margin_s: float = 0.02
    """The part of a remote call's deadline that is reserved for the reply, so that `Unavailable` arrives in time. Keep
    it above the network latency and below your shortest deadline.
    """

    handoffs_max: int = 32
    """The maximum number of shards that a node hands off concurrently. With a higher value a node leaves sooner, and
    more shards are without an owner at once. A hand-off takes about two commits.
    """

    handoff_drain_s: float = 2.0
    """How long a hand-off waits for accepted calls to commit. Unfinished calls are then resent to the next owner, which
    deduplicates them. New calls to the shard wait meanwhile.
    """

    handoff_confirm_s: float = 1.0
    """How long a shard that was given up counts toward `handoffs_max`, unless its next owner reports it sooner."""

    passivate_after_s: float = 120.0
    """The idle time after which an entity is passivated (removed from memory). A longer time means fewer recoveries and
    more memory.
    """

    entities_max: int = 100_000
    """The number of active entities above which the least recently used are passivated. A small entity uses less than 2
    KiB. Busy entities stay active. At twice this number, calls to further entities get `Overloaded`.
    """

    entities_max_bytes: int = 512 << 20
    """The total memory of active entities, estimated from their states, above which the least recently used are
    passivated.
    """

    deliveries_max: int = 4_000
    """The maximum number of reminders and ordered channels (sender and receiver pairs) that a node delivers
    concurrently. A higher value gives more throughput, and more load on the store and the receivers after an outage.
    Below half of this limit, new messages are delivered without a journal read.
    """

    delivery_deadline_s: float = 30.0
    """The time after which an unanswered delivery of a message or reminder counts as failed, and is retried."""

    redelivery_first_s: float = 1.0
    """The wait before the first retry of a message or reminder whose command failed. It doubles with each failure.
    Later messages from the same sender to the same receiver wait too.
    """
    redelivery_max_s: float = 3600.0
    """The longest wait between retries of a message or reminder whose command failed. If the receiver was unavailable
    or runs on a release that is too old for the command, the longest wait is `due_poll_s` instead, and at most 10 s.
    """

    lane_max_messages: int = 100_000
    """The approximate maximum number of undelivered messages from one entity to another. Beyond it, sending raises
    `Overloaded`.
    """

    due_poll_s: float = 10.0
    """The interval at which a node polls the journal for due messages and reminders. This is a fallback: the node
    usually learns of them when they are committed.
    """

    inbox_poll_s: float = 1.0
    """The interval at which a node polls the SQL inbox for commands from other programs. This is a fallback: the node
    is usually notified.
    """

    followed_max_entities: int = 100_000
    """The maximum number of entities whose events one node follows. Beyond it, `ActorSystem.events` raises
    `Overloaded`.
    """
    follow_poll_s: float = 60.0
    """The interval at which a node polls each entity that it follows. This is a fallback: the entity's owner usually
    notifies the node at once.
    """

    drain_timeout_s: float = 10.0
    """How long a stopping node waits for calls in progress."""
