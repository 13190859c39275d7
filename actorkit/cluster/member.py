"""Members: what each node says of itself in the store, for all others to read."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from enum import Enum, IntEnum

import msgspec

from actorkit.ids import NodeId

__all__ = ["Member", "MemberChange", "Status", "changes"]


class Status(IntEnum):
    """The stage of a member's life cycle. It only moves forward."""

    JOINING = 0
    """The member cannot reach all other members yet, and owns no shards."""
    UP = 1
    """The member is fully connected."""
    LEAVING = 2
    """The member is handing off its shards, and will stop."""


class Member(msgspec.Struct, frozen=True, array_like=True):
    """One incarnation of a node in the cluster. A node that restarts is a new member."""

    node: NodeId
    """The node's name and incarnation."""
    address: str
    """The `host:port` at which other nodes reach it; empty for a node with an in-memory journal."""
    status: Status = Status.JOINING
    """Whether the member is joining, up or leaving."""
    owns: bool = True
    """Whether the member takes shards. If not, it only makes calls."""
    labels: dict[str, str] = {}
    """The facts given as `ActorSystem(labels=...)`, such as the node's HTTP address."""
    unreached: tuple[str, ...] = ()
    """The members that are up and that this member cannot reach."""
    number: int = 0
    """The member's position in the order of joining, assigned by the store."""
    reachable: bool = True
    """Whether the observing node has a connection to this member."""
    protocol: int = 1
    """The newest version of the wire protocol that the node supports."""
    client: bool = False
    """Whether the member is a client. A client's status stays `JOINING`, so no member depends on reaching it."""

    def __str__(self) -> str:
        state = "client" if self.client else self.status.name.lower()
        return f"{self.node} at {self.address or 'no address'} ({state if self.reachable else f'{state}, unreachable'})"


class MemberChange(Enum):
    """The kinds of change to a member, as one node sees it."""

    JOINED = "joined"
    UP = "up"
    UNREACHABLE = "unreachable"
    """The member has no connection to this node. It keeps its shards until it is gone."""
    REACHABLE = "reachable"
    LEAVING = "leaving"
    GONE = "gone"
    """The member has left, or has stood still for as long as a lease lasts. This life of it never comes back."""
    EXCLUDED = "excluded"
    """The node itself has lost its membership. It discards its state in memory, and joins again."""


def changes(before: Sequence[Member], after: Sequence[Member]) -> Iterator[tuple[MemberChange, Member]]:
    """Lists the changes between two views of the members, in the order in which one member lives."""
    known = {member.node: member for member in before}
    for member in after:
        old = known.pop(member.node, None)
        if old is None:
            yield MemberChange.JOINED, member
        status = Status.JOINING if old is None else old.status
        if status < Status.UP <= member.status:
            yield MemberChange.UP, member
        if status < Status.LEAVING <= member.status:
            yield MemberChange.LEAVING, member
        if old is not None and old.reachable != member.reachable:
            yield MemberChange.REACHABLE if member.reachable else MemberChange.UNREACHABLE, member
    for old in known.values():
        yield MemberChange.GONE, old
