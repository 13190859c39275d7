"""Members: what each node says of itself in the store, for all others to read."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from enum import Enum, IntEnum

import msgspec

from actorkit.ids import NodeId

__all__ = ["Member", "MemberChange", "Status", "changes"]


class Status(IntEnum):
    """The stage of a member's life. It only goes forward; the end is that the store has it no more."""

    JOINING = 0
    """Does not reach all the others yet, and owns nothing."""
    UP = 1
    LEAVING = 2
    """Gives away what it owns, and will stop."""


class Member(msgspec.Struct, frozen=True, array_like=True):
    """One life of one node."""

    node: NodeId
    address: str
    """The ``host:port`` at which others reach it. Empty: it has none, since nobody else can open its journal."""
    status: Status = Status.JOINING
    owns: bool = True
    """False: it owns no shards, and only asks."""
    labels: dict[str, str] = {}
    """Anything else that others want to know, such as its HTTP address."""
    unreached: tuple[str, ...] = ()
    """Members that are up and to which it has no connection."""
    number: int = 0
    """Grows in the order of joining. Given by the store."""
    reachable: bool = True
    """False: the node that says this has no connection to it."""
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
