"""Settings of sharding."""

from __future__ import annotations

from actorkit._compat.settings import RetiredShardingSettings

__all__ = ["ShardingSettings"]


class ShardingSettings(RetiredShardingSettings, frozen=True, kw_only=True):
    """Settings for owning shards, routing and delivering calls, and keeping entities in memory."""

    acquire_timeout_s: float = 3.0
    """The time that the store may take to answer when shards are acquired or given up; then it is asked again. Shorter
    than a slow store takes, and nothing is ever owned."""

    acquire_retry_s: float = 0.25
    """The longest wait before a shard that another node owns is asked for again; it may be released early."""

    buffer_max_calls: int = 10_000
    """Calls that wait for one shard which is not ready, or for its entities to come into memory; beyond that, the one
    that would have to wait longest is answered ``Overloaded``."""

    calls_max: int = 100_000
    """Calls of one region that wait: for their shard to have an owner that takes them, or for the answer of another
    node. One more is answered ``Overloaded``. About 1 KiB each."""

    remote_margin_s: float = 0.02
    """The part of a call's remaining time that is kept for the way back from the owner, so that its "surely not
    executed" arrives before the deadline. Longer than messages take between nodes, shorter than the shortest
    deadlines."""

    handoffs_max: int = 32
    """Shards that a node hands off at the same time, until their next owners have them. More: a node leaves sooner, and
    more shards are without an owner at the same time. A hand-off takes about two commits; leaving with n shards takes
    that n / handoffs_max times."""

    handoff_drain_s: float = 2.0
    """The time that a shard that is handed off waits for the calls that it has accepted to be stored. What is not done
    by then goes back to its caller, who sends it to the next owner, where it is looked up. Longer: a slow store is
    waited for, while calls to that shard wait."""

    handoff_confirm_s: float = 1.0
    """The time for which a hand-off counts as one of ``handoffs_max`` while the next owner does not say that it has the
    shard."""

    passivate_after_s: float = 120.0
    """An entity that got no call for this long leaves memory. Longer: fewer recoveries, more memory."""

    entities_max: int = 100_000
    """Entities in memory; beyond that those leave that were not used for longest. A small one costs less than 2 KiB.
    Busy ones stay; at twice this number, calls of further ones are answered ``Overloaded``."""

    entities_max_bytes: int = 512 << 20
    """The memory that entities take together, estimated from the size of their states; beyond that, as above."""

    deliveries_max: int = 4_000
    """Lanes of messages, and reminders, that a node delivers at the same time. More: more a second, and more of the
    store and of the receivers at once after an outage. While less than half is taken, new messages are delivered
    without being read."""

    delivery_deadline_s: float = 30.0
    """The time after which a delivery counts as failed."""

    redelivery_first_s: float = 1.0
    redelivery_max_s: float = 3600.0
    """The wait before a message or reminder whose command has failed is tried again: ``redelivery_first_s``, doubled
    each time up to ``redelivery_max_s``; up to ``due_poll_s``, at most 10 s, where nobody was there to handle it, or
    only an older release. What the same entity has sent to the same receiver after it waits, too."""

    lane_max_messages: int = 100_000
    """Messages from one entity to another that have not been handled, about; then sending raises ``Overloaded``."""

    due_poll_s: float = 10.0
    """The interval at which a node checks all of its shards for what is due; mostly it knows already."""

    inbox_poll_s: float = 1.0
    """The interval at which a node looks for commands that other programs have posted, which it is mostly told of.
    Longer: one that it is not told of waits longer, for fewer reads of an empty table."""

    drain_timeout_s: float = 10.0
    """The time that stopping waits for calls in progress."""
