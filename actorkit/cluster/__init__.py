"""Cluster membership. Every process that opens the same journal is a member.

Start reading at `Cluster`, which the rest of actorkit uses. `Membership` holds the protocol logic and does no I/O.
"""

from actorkit.cluster.cluster import Cluster
from actorkit.cluster.member import Member, Status
from actorkit.cluster.settings import ClusterSettings

__all__ = ["Cluster", "ClusterSettings", "Member", "Status"]
