"""Retired settings: accepted, and ignored with a warning when they differ from their former default.

They are real fields, inherited by the current settings classes, so that ``msgspec.structs.replace`` and
``msgspec.convert`` accept them too.
"""

from __future__ import annotations

from functools import cache
from typing import Any, Final, Literal

import msgspec

from actorkit._util.deprecation import warn_deprecated
from actorkit._util.numeric_settings import convert_numbers

_MEMBERSHIP: Final = "the journal decides membership, tuned by ClusterSettings.lease_s, announce_s and patience_s"

_ADVICE: Final[dict[str, str]] = {
    **dict.fromkeys(("probes", "suspicion", "gossip", "joining", "downing", "stall_s", "linger_s"), _MEMBERSHIP),
    **dict.fromkeys(("mailbox_max_calls", "pending_max_answers"), "use PersistenceSettings.calls_max"),
    **dict.fromkeys(("push_all_max", "push_peers", "relay_after_s"), "owners send each change to all nodes"),
    **dict.fromkeys(("ask_backoff_min_s", "ask_backoff_max_s"), "owners announce their shards, so no node asks"),
    **dict.fromkeys(("lease_renew_s", "lease_renew_timeout_s"), "use ClusterSettings.announce_s"),
    "check_s": "use ReadModelSettings.position_s",
    "clustered": "simulated nodes always form a cluster",
    "clock_rate_error": "use ClusterSettings.clock_rate_error",
    "events_max": "ActorSystem.follow_members() needs no queue",
    "flush_alone_s": "use ReadModelSettings.flush_s",
    "handler_timeout_s": "handlers cannot wait, so they need no timeout",
    "lease_acquire_timeout_s": "use ShardingSettings.acquire_timeout_s",
    "lease_s": "use ClusterSettings.lease_s",
    "retry_window_s": "use PersistenceSettings.clocks_differ_max_s",
    "singleton_retry_max_s": "use an entity with a reminder, and ShardingSettings.redelivery_max_s",
}
"""The advice for each retired field."""


class _Retired(msgspec.Struct, frozen=True, kw_only=True):
    def __post_init__(self) -> None:
        convert_numbers(self)
        for name, default in retired_defaults(type(self)).items():
            if getattr(self, name) != default:
                warn_deprecated(
                    f"{type(self).__name__}.{name}", since="0.2.0", advice=f"it is ignored; {_ADVICE[name]}"
                )


@cache
def retired_defaults(settings: type[Any]) -> dict[str, Any]:
    """Return the retired fields of a settings class, each with its former default."""
    bases = (base for base in settings.__mro__ if _Retired in base.__bases__)
    return {field.name: field.default for base in bases for field in msgspec.structs.fields(base)}


class ProbeSettings(msgspec.Struct, frozen=True, kw_only=True):
    """Accepted and ignored."""

    interval_s: float = 0.2
    phi_threshold: float = 5.0
    window: int = 200
    deviation_min_s: float = 0.025
    timeout_min_s: float = 0.15
    timeout_max_s: float = 0.6
    indirect: int = 3
    indirect_timeouts: float = 2.0
    relays_max: int = 1_000


class SuspicionSettings(msgspec.Struct, frozen=True, kw_only=True):
    """Accepted and ignored."""

    timeout_s: float = 0.45
    timeout_max_factor: float = 5.0
    confirmations: int = 3
    checks: float = 8.0


class GossipSettings(msgspec.Struct, frozen=True, kw_only=True):
    """Accepted and ignored."""

    interval_s: float = 0.1
    fanout: int = 2
    retransmit_factor: float = 3.0
    updates_max: int = 8
    sync_interval_s: float = 1.0
    sync_members_max: int = 200
    lost_contacts: float = 2.0
    tombstone_s: float = 3600.0
    tombstones_max: int = 2_000
    strangers_max: int = 16


class JoiningSettings(msgspec.Struct, frozen=True, kw_only=True):
    """Accepted and ignored."""

    retry_s: float = 0.25
    seeds_max: int = 100
    heard_for_s: float = 1.5
    form_after_s: float = 2.0
    form_alone_after_s: float = 10.0
    admissions_interval_s: float = 0.1
    admissions_batch: int = 10
    resolve_s: float = 30.0
    resolve_timeout_s: float = 5.0


class DowningSettings(msgspec.Struct, frozen=True, kw_only=True):
    """Accepted and ignored."""

    strategy: Literal["keep-majority", "static-quorum", "lease-majority"] = "keep-majority"
    quorum: int = 0
    stable_after_s: float = 5.0
    lease_delay_s: float = 2.0
    lease_timeout_s: float = 5.0


class RetiredClusterSettings(_Retired, frozen=True, kw_only=True):
    """The retired fields of ``ClusterSettings``."""

    probes: ProbeSettings = ProbeSettings()
    suspicion: SuspicionSettings = SuspicionSettings()
    gossip: GossipSettings = GossipSettings()
    joining: JoiningSettings = JoiningSettings()
    downing: DowningSettings = DowningSettings()
    stall_s: float = 0.1
    linger_s: float = 0.5
    events_max: int = 1_000


class RetiredNodeSettings(_Retired, frozen=True, kw_only=True):
    """The retired fields of the simulation's ``NodeSettings``."""

    clustered: bool | None = None


class RetiredPersistenceSettings(_Retired, frozen=True, kw_only=True):
    """The retired fields of ``PersistenceSettings``."""

    handler_timeout_s: float = 30.0
    mailbox_max_calls: int = 10_000
    pending_max_answers: int = 10_000
    retry_window_s: float = 60.0


class RetiredReadModelSettings(_Retired, frozen=True, kw_only=True):
    """The retired fields of ``ReadModelSettings``."""

    check_s: float = 2.0
    flush_alone_s: float = 1.0
    push_all_max: int = 6
    push_peers: int = 4
    relay_after_s: float = 1.0


class RetiredShardingSettings(_Retired, frozen=True, kw_only=True):
    """The retired fields of ``ShardingSettings``."""

    lease_s: float = 3.0
    lease_renew_s: float = 1.0
    lease_renew_timeout_s: float = 1.0
    lease_acquire_timeout_s: float = 3.0
    clock_rate_error: float = 0.05
    ask_backoff_min_s: float = 0.01
    ask_backoff_max_s: float = 0.2
    singleton_retry_max_s: float = 10.0
