"""Cluster membership and failure detection. Every process that opens the same journal is a member.

Start reading at ``membership``, which explains the protocol.

- ``membership``: the protocol logic, without I/O: joining, failure detection and exclusion.
- ``cluster``: ``Cluster``, which sends the heartbeats, holds the node's lease and notifies the rest of the process.
- ``member``: the record that each node publishes about itself, and the kinds of membership change.
- ``losses``: the list of nodes that have vanished without leaving, for the console.
- ``older``: keeps the releases before the previous one out of the journal.
- ``tasks``: the program's coroutines that run on one node at a time.
- ``settings``: ``ClusterSettings``.
"""

from actorkit._base.ids import NodeId
from actorkit.cluster.member import Member, Status
from actorkit.cluster.settings import ClusterSettings

__all__ = ["ClusterSettings", "Member", "NodeId", "Status"]
