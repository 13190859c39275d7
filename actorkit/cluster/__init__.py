"""Membership: every process that opens the same journal is in the cluster.

``Cluster`` is what the rest of actorkit uses. Behind it is ``Membership``, a core without I/O, which reads in the store
who is there. docs/explanation/architecture.md tells how they fit together.
"""

from actorkit.cluster.cluster import Cluster
from actorkit.cluster.member import Member, Status
from actorkit.cluster.settings import ClusterSettings

__all__ = ["Cluster", "ClusterSettings", "Member", "Status"]
