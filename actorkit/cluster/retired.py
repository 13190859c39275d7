"""Values that only the deprecated names of this package use."""

from __future__ import annotations

from enum import IntEnum
from typing import Final

from actorkit._util.deprecation import DeprecatedName

ROLES_LABEL: Final = "roles"
"""The name of the label that lists a node's roles, as given in ``ClusterNode(roles=...)``."""
GONE_ADVICE: Final = "a member that is gone is simply missing from ActorSystem.members"
MEMBERSHIP_ADVICE: Final = "the journal decides membership; use ActorSystem.members and ActorSystem.follow_members()"

DEPRECATED_EVENTS: Final = {
    name: DeprecatedName(f"actorkit._compat.cluster:{name}", "0.2.0", "use ActorSystem.follow_members()")
    for name in (
        *("ClusterEvent", "ClusterFormed", "Downed", "EventsDropped", "JoinRefused", "MajorityGained", "MajorityLost"),
        *("MemberDown", "MemberJoined", "MemberLeaving", "MemberLeft", "MemberReachable", "MemberUnreachable"),
        "MemberUp",
    )
}
"""The classes of the events that ``ActorSystem.cluster_events()`` yields."""


class Reachability(IntEnum):
    """Deprecated: use ``Member.reachable``."""

    REACHABLE = 0
    SUSPECT = 1
    UNREACHABLE = 2


class FinalStatus(IntEnum):
    """``Status`` values that only 0.1.0 had. They still appear in ``MemberLeft`` and ``MemberDown`` events."""

    LEFT = 3
    DOWN = 4

    @property
    def gone(self) -> bool:
        return True
