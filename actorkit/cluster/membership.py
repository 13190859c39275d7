"""Membership: who is in the cluster, as one of its nodes reads it in the store.

Intuition: the store is the only thing that all nodes must reach anyway, so there they meet. Each says once a second
that it lives, and reads what the others have said. Whoever stands still for as long as a lease lasts is gone. The store
has no clock for that: each node measures with its own how long it has seen another one stand still, so nobody's clock
is compared with anybody else's. (So do the lock client of DynamoDB and the leader election of Kubernetes' client-go.)

::

                    reaches all that are up            leave()
        JOINING ─────────────────────────────▶ UP ───────────────▶ LEAVING
           ▲                                   │
           └────────── another life ◀──────────┘ it stood still, or it does not reach those who stay

**The store was away.** Then nobody could announce itself, and nobody is blamed: of a gap between two answers only as
much counts as leaves each node half a lease to be heard of again.

**Nodes that reach the store and not each other** cannot both own shards, since callers at one would not reach the
other. When the broken connections have stayed the same for a while, every node works out the same from what all have
said: as long as any two that are left do not reach each other, the one with the most broken connections goes; of equals
the youngest. A node that finds itself among those departs. It can join again when it reaches all that are up.

Pure: ``now_s`` is a clock that also counts while the machine sleeps. The shell sends ``announcement`` to the store when
``wake_s`` has come and gives the answer to ``answered``; it says ``connected`` and ``lost`` of addresses. When ``over``
is set this life has ended: the shell drops all that rests on it, departs, and begins another ``Membership``.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import combinations
from typing import Final, NamedTuple

import msgspec

from actorkit.cluster.member import Member, Status
from actorkit.cluster.settings import ClusterSettings
from actorkit.ids import NodeId
from actorkit.journal.protocols import MemberStore, Presence
from actorkit.remoting import PROTOCOL_VERSIONS

__all__ = ["Announcement", "Membership", "present_members"]

_SOON_S: Final = 0.25
"""The interval between announcements while a node joins, or while a member cannot be reached."""
_AT_ONCE_S: Final = 0.01
"""The shortest time between two announcements: several reasons for one are one."""

_FACT: Final = "actorkit.fact."
"""The prefix of facts. They travel among the labels, which every release can read, but are not shown as labels."""

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(tuple[Member, dict[int, int]]).decode


async def present_members(store: MemberStore) -> list[tuple[Presence, Member]]:
    """Reads the members from the store without joining; leaves out records that this release cannot read."""
    found: list[tuple[Presence, Member]] = []
    for presence in await store.announce("", b""):
        with suppress(msgspec.MsgspecError):
            found.append((presence, _split(_decode(presence.record)[0])[0]))
    return found


def _split(member: Member) -> tuple[Member, dict[str, str]]:
    """Separates a stored member from its facts."""
    facts = {name.removeprefix(_FACT): text for name, text in member.labels.items() if name.startswith(_FACT)}
    labels = {name: text for name, text in member.labels.items() if not name.startswith(_FACT)}
    return msgspec.structs.replace(member, labels=labels), facts


class Announcement(NamedTuple):
    """An announcement to the store, as ``MemberStore.announce`` takes it."""

    member: str
    record: bytes
    joins: bool
    gone: list[tuple[str, int]]
    is_news: bool
    """The others should look at once when the store has it."""


class _Other:
    """Another member, and since when it has stood still."""

    __slots__ = ("beats", "facts", "heard_s", "member", "record", "seen_since_s", "shards", "still_since_s")

    def __init__(self, name: str, now_s: float) -> None:
        self.seen_since_s = self.heard_s = now_s
        self.beats = 0
        self.record = b""
        # As long as it has said nothing that this release understands, it joins.
        self.member = Member(NodeId(name, ""), "")
        self.shards: dict[int, int] = {}
        self.facts: dict[str, str] = {}
        self.still_since_s = 0.0


class Membership:
    """One life of one node. ``address`` is where others reach it."""

    def __init__(
        self,
        now_s: float,
        node: NodeId,
        address: str,
        *,
        owns: bool,
        labels: dict[str, str],
        settings: ClusterSettings,
        connected: Iterable[str] = (),
        client: bool = False,
    ) -> None:
        self._settings = settings
        self._others: dict[str, _Other] = {}
        self._connected = set(connected)
        self._there = False
        """The store has this life among the members."""
        self._asked_s = self._heard_s = now_s
        self._wake_s = now_s
        self._broken: frozenset[frozenset[str]] = frozenset()
        """Pairs of members that do not reach each other."""
        self._broken_since_s = now_s
        self.myself = Member(node, address, owns=owns, labels=labels, protocol=PROTOCOL_VERSIONS[1], client=client)
        self._shards: dict[int, int] = {}
        self.facts: dict[str, str] = {}
        """What the layers above share with other nodes, by name."""
        self._is_behind = False
        """Something has changed since the last announcement was made."""
        self._told = Status.JOINING
        self.over: str | None = None
        """The reason why this life has ended; ``None``: it goes on."""

    # ---------------------------------------------------------------------------------------------------------- facts

    @property
    def members(self) -> tuple[Member, ...]:
        """All that there are, this one among them, by name."""
        return tuple(sorted((self.myself, *(other.member for other in self._others.values())), key=_by_node))

    @property
    def owned(self) -> dict[str, dict[int, int]]:
        """The shards whose calls each other member has last said it takes, and since which epoch; by address."""
        return {other.member.address: other.shards for other in self._others.values()}

    def facts_of_owners(self, name: str) -> list[str]:
        """One fact of each other member that takes shards or is about to, if it shares that fact."""
        return [
            other.facts[name]
            for other in self._others.values()
            if name in other.facts and other.member.owns and other.member.status is not Status.LEAVING
        ]

    @property
    def joining_state(self) -> str:
        """The reason why joining waits, for people; empty once that is over."""
        if self.myself.status is not Status.JOINING:
            return ""
        if not self._there:
            return "the store has not answered yet"
        namesake = self._namesake()
        if self.myself.client:
            return ""
        if namesake is not None:
            return f"{namesake} has the same name, and must stop or expire first"
        waits = ", ".join(str(member) for member in self._unreached())
        return f"it cannot reach {waits}" if waits else "it is almost ready"

    @property
    def shared_addresses(self) -> dict[str, tuple[str, ...]]:
        """Addresses at which several nodes say that they are, and the names of these.

        Who has died may have left its address to another one: only those count that were heard of after all were there.
        """
        by_address: dict[str, list[_Other]] = {}
        for other in self._others.values():
            by_address.setdefault(other.member.address, []).append(other)
        shared: dict[str, tuple[str, ...]] = {}
        for address, others in by_address.items():
            all_there_s = max(other.seen_since_s for other in others)
            names = {other.member.node.name for other in others if other.heard_s > all_there_s}
            if names and address == self.myself.address:
                names.add(self.myself.node.name)
            if len(names) > 1 and address:
                shared[address] = tuple(sorted(names))
        return shared

    @property
    def wake_s(self) -> float:
        """The time at which ``announcement`` is due."""
        return max(self._wake_s, self._asked_s + _AT_ONCE_S)

    # --------------------------------------------------------------------------------------------------------- inputs

    def connected(self, address: str) -> None:
        """Notes a connection to that address."""
        self._connected.add(address)
        self._look_around()

    def lost(self, now_s: float, address: str) -> None:
        """Notes that the connection to that address is gone, or none can be made."""
        if address in self._connected:
            self._connected.remove(address)
            self._look_around()
            self.look(now_s)

    def serves(self, shards: dict[int, int]) -> None:
        """Notes the shards that take calls here, each with its first epoch, for the next announcement."""
        self._shards = shards

    def leave(self, now_s: float) -> None:
        """Marks this node as leaving: it is to own no shards, and never comes up if it is still joining."""
        if not self.myself.client:
            self.myself = msgspec.structs.replace(self.myself, status=Status.LEAVING)
            self.look(now_s)

    def look(self, now_s: float) -> None:
        """Asks the store soon, since something has changed here or there."""
        self._is_behind = True
        self._wake_s = min(self._wake_s, now_s)

    # ------------------------------------------------------------------------------------------------- with the store

    def announcement(self, now_s: float) -> Announcement:
        """Returns the announcement to send now. ``wake_s`` is then when to say it again if no answer comes."""
        self._asked_s = now_s
        self._wake_s = now_s + _SOON_S
        self._is_behind = False
        still_before_s = now_s - self._unheard_s - self._settings.lease_s
        gone = [(name, other.beats) for name, other in self._others.items() if other.still_since_s <= still_before_s]
        status, self._told = self._told, self.myself.status
        is_news = bool(gone) or status is not self._told
        labels = self.myself.labels | {_FACT + name: text for name, text in self.facts.items()}
        record = _encode((msgspec.structs.replace(self.myself, labels=labels), self._shards))
        return Announcement(str(self.myself.node), record, not self._there, gone, is_news)

    def answered(self, now_s: float, present: Sequence[Presence]) -> None:
        """Takes the store's answer to the last announcement."""
        me = str(self.myself.node)
        if all(each.member != me for each in present):
            self.over = "the other nodes saw no heartbeat from it for a whole lease"
            return
        self._there = True
        unheard_s, self._heard_s = self._unheard_s, now_s
        others: dict[str, _Other] = {}
        for each in present:
            if each.member == me:
                if each.number != self.myself.number:
                    self.myself = msgspec.structs.replace(self.myself, number=each.number)
                continue
            other = others[each.member] = self._others.get(each.member) or _Other(each.member, now_s)
            if other.beats != each.beats:
                other.beats, other.still_since_s, other.heard_s = each.beats, now_s, now_s
            else:
                other.still_since_s += unheard_s
            if other.record != each.record:
                other.record = each.record
                with suppress(msgspec.MsgspecError):
                    member, other.shards = _decode(each.record)
                    member, other.facts = _split(member)
                    other.member = msgspec.structs.replace(member, number=each.number)
        self._others = others
        before = self.myself
        self._look_around()
        self._advance()
        self._judge(now_s)
        is_joining = self.myself.status is Status.JOINING and not self.myself.client
        waits = is_joining or self.myself.unreached or self._broken
        self._wake_s = self._asked_s + (_SOON_S if waits else self._settings.announce_s)
        for other in others.values():
            self._wake_s = min(self._wake_s, other.still_since_s + self._settings.lease_s)
        if self.myself != before or self._is_behind:
            self._wake_s = now_s

    @property
    def _unheard_s(self) -> float:
        """The time before the last announcement that does not count, since the store was away."""
        return max(0.0, self._asked_s - self._heard_s - self._settings.lease_s / 2)

    def _look_around(self) -> None:
        """Updates which members are reachable, from the open connections."""
        for other in self._others.values():
            reachable = other.member.address in self._connected
            if other.member.reachable != reachable:
                other.member = msgspec.structs.replace(other.member, reachable=reachable)
        unreached = tuple(sorted(str(member.node) for member in self._unreached()))
        if unreached != self.myself.unreached:
            self.myself = msgspec.structs.replace(self.myself, unreached=unreached)

    def _unreached(self) -> list[Member]:
        others = (other.member for other in self._others.values())
        return [member for member in others if member.status is not Status.JOINING and not member.reachable]

    def _namesake(self) -> Member | None:
        """An older member of the same name."""
        me = self.myself
        others = (other.member for other in self._others.values())
        return next((each for each in others if each.node.name == me.node.name and each.number < me.number), None)

    def _advance(self) -> None:
        if self.myself.client:
            return
        if self.myself.status is Status.JOINING and self._namesake() is None and not self.myself.unreached:
            self.myself = msgspec.structs.replace(self.myself, status=Status.UP)

    def _judge(self, now_s: float) -> None:
        """Finds out if this node is one of those that have to go, since some do not reach each other."""
        if self.myself.status is Status.JOINING:
            return
        fresh_s = now_s - self._settings.announce_s - _SOON_S
        there = {
            str(other.member.node): other.member
            for other in self._others.values()
            # Who has just died is not reached either, and is gone soon anyway.
            if other.member.status is not Status.JOINING and other.still_since_s >= fresh_s
        }
        there[str(self.myself.node)] = self.myself
        broken = frozenset(
            frozenset((one, other))
            for one, other in combinations(sorted(there), 2)
            if other in there[one].unreached or one in there[other].unreached
        )
        if broken != self._broken:
            self._broken, self._broken_since_s = broken, now_s
        elif broken and now_s - self._broken_since_s >= self._settings.patience_s:
            goes = _who_goes({name: member.number for name, member in there.items()}, broken)
            if str(self.myself.node) in goes:
                self.over = f"it reaches the store, but not {', '.join(self.myself.unreached) or 'all others'}"


def _who_goes(numbers: dict[str, int], broken: frozenset[frozenset[str]]) -> set[str]:
    """The members without which all that are left reach each other."""
    gone: set[str] = set()
    while True:
        left = Counter(name for pair in broken if not pair & gone for name in pair)
        if not left:
            return gone
        gone.add(max(left, key=lambda name: (left[name], numbers[name])))


def _by_node(member: Member) -> NodeId:
    return member.node
