"""The deprecated cluster API of 0.1.0: ``ClusterNode``, and the events that ``ActorSystem.cluster_events()`` yields."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable
from typing import TYPE_CHECKING, Final, Self
from weakref import WeakSet

import msgspec

from actorkit.cluster.member import Member, MemberChange, Status, changes
from actorkit.cluster.retired import ROLES_LABEL, FinalStatus
from actorkit.remoting.tls import TlsContexts

if TYPE_CHECKING:
    from actorkit.cluster.cluster import Cluster


class ClusterNode(msgspec.Struct, frozen=True, kw_only=True):
    """Deprecated: pass ``listen``, ``advertise``, ``tls``, ``labels`` and ``owns`` to ``ActorSystem``.

    ``seeds``, ``cluster`` and ``secret`` are ignored, because the journal replaces them.
    """

    remoting: str = "127.0.0.1:9080"
    advertise: str | None = None
    seeds: tuple[str, ...] = ()
    cluster: str = "actorkit"
    secret: str | None = None
    tls: TlsContexts | None = None
    roles: tuple[str, ...] = ()
    weight: float = 1.0
    labels: dict[str, str] = {}

    @property
    def all_labels(self) -> dict[str, str]:
        """The labels, with one more that lists the roles."""
        return {ROLES_LABEL: ",".join(self.roles), **self.labels} if self.roles else self.labels


class ClusterEvent(msgspec.Struct, frozen=True):
    """A change of the cluster, as one node sees it."""


class _MemberEvent(ClusterEvent, frozen=True):
    member: Member


class MemberJoined(_MemberEvent, frozen=True):
    """The member is known and owns no shards yet."""


class MemberUp(_MemberEvent, frozen=True):
    """The member may own shards."""


class MemberUnreachable(_MemberEvent, frozen=True):
    """This node has lost its connection to the member."""


class MemberReachable(_MemberEvent, frozen=True):
    """This node is connected to the member again."""


class MemberLeaving(_MemberEvent, frozen=True):
    """The member is handing over its shards."""


class MemberLeft(_MemberEvent, frozen=True):
    """The member has stopped after leaving."""


class MemberDown(_MemberEvent, frozen=True):
    """The member has disappeared without leaving."""


class EventsDropped(ClusterEvent, frozen=True):
    """The reader was too slow and missed ``count`` events; ``members`` is the current membership."""

    count: int
    members: tuple[Member, ...]


class ClusterFormed(ClusterEvent, frozen=True):
    """Never emitted: there are no seeds."""

    seeds_heard: int
    seeds: int


class JoinRefused(ClusterEvent, frozen=True):
    """Never emitted: a node joins the cluster of its journal."""

    by: str
    why: str


class MajorityLost(ClusterEvent, frozen=True):
    """Never emitted: membership needs no majority."""

    visible: int
    voters: int


class MajorityGained(ClusterEvent, frozen=True):
    """Never emitted: membership needs no majority."""

    visible: int
    voters: int


class Downed(ClusterEvent, frozen=True):
    """Never emitted: an excluded node joins again by itself."""

    why: str


_EVENTS: Final[dict[MemberChange, type[_MemberEvent]]] = {
    MemberChange.JOINED: MemberJoined,
    MemberChange.UP: MemberUp,
    MemberChange.UNREACHABLE: MemberUnreachable,
    MemberChange.REACHABLE: MemberReachable,
    MemberChange.LEAVING: MemberLeaving,
}


def _gone(member: Member, *, has_left: bool) -> ClusterEvent:
    member = msgspec.structs.replace(member, status=FinalStatus.LEFT if has_left else FinalStatus.DOWN)
    return MemberLeft(member) if has_left else MemberDown(member)


class EventStream(AsyncIterator[ClusterEvent]):
    """The events for one reader. At most ``events_max`` of them wait."""

    def __init__(self, events_max: int, members: Callable[[], tuple[Member, ...]]) -> None:
        self._events: deque[ClusterEvent] = deque()
        self._events_max = events_max
        self._members = members
        self._dropped = 0
        self._ended = False
        self._changed = asyncio.Event()

    def put(self, event: ClusterEvent) -> None:
        if self._dropped or len(self._events) >= self._events_max:
            self._dropped += len(self._events) + 1
            self._events.clear()
        else:
            self._events.append(event)
        self._changed.set()

    def end(self) -> None:
        self._ended = True
        self._changed.set()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> ClusterEvent:
        while not self._events and not self._dropped:
            if self._ended:
                raise StopAsyncIteration
            self._changed.clear()
            await self._changed.wait()
        if self._dropped:
            dropped, self._dropped = self._dropped, 0
            return EventsDropped(dropped, self._members())
        return self._events.popleft()


class EventStreams:
    """Turns the membership changes of one running node into events for all readers."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._seen = cluster.members
        self._streams: WeakSet[EventStream] = WeakSet()
        cluster.subscribe(self._changed)

    def add(self, stream: EventStream) -> None:
        self._streams.add(stream)

    def end(self) -> None:
        """End all streams, after the node has stopped."""
        for stream in self._streams:
            stream.put(_gone(self._cluster.myself, has_left=True))
            stream.end()
        self._streams.clear()

    def _changed(self) -> None:
        before, self._seen = self._seen, self._cluster.members
        for change, member in changes(before, self._seen):
            has_left = member.status is Status.LEAVING
            event = _gone(member, has_left=has_left) if change is MemberChange.GONE else _EVENTS[change](member)
            for stream in self._streams:
                stream.put(event)
