"""Cluster (a shell): announces this node in the store, and tells the rest of the process who the members are.

As long as the store confirms it, this node may answer from memory what it owns. Once it is no member any more,
``ShardOwner`` is told to forget what it has, and another life begins within the same process.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable
from typing import Protocol

import msgspec
import structlog

from actorkit._util.clock import Clock, Randomness
from actorkit.cluster.member import Member, MemberChange, Status, changes
from actorkit.cluster.membership import Membership
from actorkit.cluster.settings import ClusterSettings
from actorkit.errors import JournalError, JournalFailed
from actorkit.ids import NodeId
from actorkit.journal.protocols import Store
from actorkit.remoting.remoting import Remoting

__all__ = ["Cluster", "MembersChanged", "ShardOwner"]


_log = structlog.get_logger("actorkit.cluster")
_INCARNATION_BYTES = 8
_SAY_AGAIN_S = 60.0
"""The interval at which it is said that this node still joins."""
_OWN_ADDRESS = "These nodes receive each other's connections. Give each its own address, with listen= and advertise=."
_GRAVE = (MemberChange.EXCLUDED, MemberChange.GONE, MemberChange.UNREACHABLE)


class MembersChanged(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="cluster-look"):
    """The store has something new about the members."""


class ShardOwner(Protocol):
    """The shards that this node owns as a member."""

    def confirmed(self) -> None:
        """Notes that this node is still a member, and keeps its shards for another while."""
        ...

    def excluded(self) -> None:
        """Gives up all shards, and discards their state in memory."""
        ...


class Cluster:
    """One node's view of its cluster. Applications use `ActorSystem.members` instead.

    Call its methods on the event loop on which it was started.
    """

    def __init__(
        self,
        remoting: Remoting,
        store: Store,
        *,
        node: NodeId,
        clock: Clock,
        randomness: Randomness,
        fatal: Callable[[JournalFailed], None],
        owns: bool = True,
        client: bool = False,
        labels: dict[str, str] | None = None,
        settings: ClusterSettings = ClusterSettings(),  # noqa: B008 - frozen
    ) -> None:
        self._remoting = remoting
        self._store = store
        self._clock = clock
        self._randomness = randomness
        self._fatal = fatal
        self._owns = owns
        self._client = client
        self._labels = dict(labels or {})
        self._settings = settings
        self._connected: set[str] = set()
        self._core = self._born(node)
        self._departed: dict[str, None] = {}
        """Lives that have ended, of which the store has not been told."""
        self._members: tuple[Member, ...] = ()
        self._owner: ShardOwner
        self._subscribers: dict[Callable[[], None], None] = {}
        self._wake = asyncio.Event()
        self._changed = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self._generation = store.generation
        self._leaving = False
        self._said_why = ""
        """The logged reason why announcing failed; empty once the store has answered."""
        self._said_shared: dict[str, tuple[str, ...]] = {}
        self._stopped = False
        self._valid_until_s = float("-inf")
        self.changes: Counter[MemberChange] = Counter()
        """The number of changes of each kind, for metrics."""
        remoting.register(MembersChanged, lambda peer, look: self.look())

    def _born(self, node: NodeId) -> Membership:
        self._say_joining_s = self._clock.lease_s() + self._settings.lease_s
        return Membership(
            self._clock.lease_s(),
            node,
            self._remoting.address,
            owns=self._owns,
            client=self._client,
            labels=self._labels,
            settings=self._settings,
            connected=self._connected,
        )

    # ------------------------------------------------------------------------------------------------------- the view

    @property
    def myself(self) -> Member:
        """The record of this node."""
        return self._core.myself

    @property
    def members(self) -> tuple[Member, ...]:
        """A snapshot of all members, including this node, sorted by name."""
        return self._core.members

    @property
    def owned(self) -> dict[str, dict[int, int]]:
        """For each other member's address, the shards that it last reported serving, with their first epochs."""
        return self._core.owned

    @property
    def up(self) -> tuple[Member, ...]:
        """Members that may own shards, by name."""
        return tuple(member for member in self._core.members if member.status is Status.UP and member.owns)

    @property
    def joining_state(self) -> str:
        """What joining is waiting for, in words; empty once the node has joined."""
        return self._core.joining_state

    @property
    def owner(self) -> str:
        """The name under which this incarnation owns shards; empty while it may not own any."""
        return "" if self.myself.status is Status.JOINING else str(self.myself.node)

    @property
    def store_failure(self) -> str:
        """The reason why the last heartbeat failed; empty if it succeeded."""
        return self._said_why

    def valid(self) -> bool:
        """Returns whether this node's lease is valid, so that no other node can own its shards."""
        return self._clock.lease_s() < self._valid_until_s

    def subscribe(self, changed: Callable[[], None]) -> None:
        """Registers `changed`, which is called when `members` or `owned` may have changed. It must be quick and not
        raise.
        """
        self._subscribers[changed] = None

    async def follow(self) -> AsyncIterator[tuple[Member, ...]]:
        """Yields the members now, and again whenever they have changed, until the cluster is stopped."""
        told: tuple[Member, ...] = ()
        while not self._stopped:
            if self._members != told:
                told = self._members
                yield told
            else:
                self._changed.clear()
                await self._changed.wait()

    # --------------------------------------------------------------------------------------------------- its life

    def start(self, owner: ShardOwner) -> None:
        """Starts sending heartbeats on behalf of `owner`. Remoting must already be able to send."""
        self._owner = owner
        self._task = asyncio.get_running_loop().create_task(self._live(), name="actorkit.cluster")
        self._task.add_done_callback(self._ended)

    async def joined(self) -> None:
        """Returns once this node is up, or leaving."""
        while self.joining_state:
            self._changed.clear()
            await self._changed.wait()

    def leave(self) -> None:
        """Marks this node as leaving, so that placement gives it no shards. Call ``stop`` when all are handed over."""
        self._leaving = True
        self._core.leave(self._clock.lease_s())
        self._tell()

    async def stop(self) -> None:
        """Removes this node from the cluster. If the store does not respond in time, the node's lease expires
        instead."""
        if self._task is None:
            return
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)
        self._task = None
        self._valid_until_s = float("-inf")
        self._departed[str(self.myself.node)] = None
        await self._depart()
        self._say_look()
        self._stopped = True
        self._changed.set()

    # ----------------------------------------------------------------------------------------------------- inputs

    def connected(self, address: str) -> None:
        """Records that there is a connection to `address`."""
        self._connected.add(address)
        self._core.connected(address)
        self._tell()

    def lost(self, address: str) -> None:
        """Records that the connection to `address` broke or cannot be made."""
        self._connected.discard(address)
        self._core.lost(self._clock.lease_s(), address)
        self._tell()

    def expects(self, address: str) -> bool:
        """Returns whether a member has this `address`. If not, it reads the store at once, to find a node that just
        joined.

        This keeps out a process that has opened a copy of the journal, and so knows the members and their secret.
        """
        # A record that this release cannot read may be anybody's.
        known = any(member.address in (address, "") for member in self._core.members)
        if not known:
            self.look()
        return known

    def serves(self, shards: dict[int, int]) -> None:
        """Includes the `shards` that this node serves, each with its first epoch, in its heartbeats."""
        self._core.serves(shards)

    def share(self, name: str, fact: str) -> None:
        """Includes a `fact` under this `name` in the heartbeats of a node that owns shards. For internal use."""
        if self._owns:
            self._core.facts[name] = fact

    def facts_of_owners(self, name: str) -> list[str]:
        """Returns what the other members that take shards have shared under this `name`. For internal use."""
        return self._core.facts_of_owners(name)

    def look(self) -> None:
        """Reads the membership from the store at once, to notice a change or to confirm the lease."""
        self._core.look(self._clock.lease_s())
        self._wake.set()

    # ------------------------------------------------------------------------------------------------ with the store

    async def _live(self) -> None:
        while True:
            await self._wait()
            await self._depart()
            core, asked_s = self._core, self._clock.lease_s()
            announcement = core.announcement(asked_s)
            try:
                async with asyncio.timeout(self._settings.announce_s):
                    present = await self._store.announce(
                        announcement.member, announcement.record, joins=announcement.joins, gone=announcement.gone
                    )
            except (JournalError, TimeoutError) as error:
                self._failed("cluster.not_announced", error)
                continue
            self._said_why = ""
            core.answered(self._clock.lease_s(), present)
            self._say_shared()
            if self._generation != self._store.generation:
                self._generation = self._store.generation
                core.over = "a standby has taken over the store, and may lack commits that this node has seen"
            if core.over is None:
                self._valid_until_s = asked_s + self._settings.lease_s * (1 - self._settings.clock_rate_error)
                self._owner.confirmed()
            else:
                self._begin_anew(core.over)
            self._tell()
            self._say_joining()
            if announcement.is_news:
                self._say_look()
            self._connect()

    async def _wait(self) -> None:
        while (delay_s := self._core.wake_s - self._clock.lease_s()) > 0:
            self._wake.clear()
            try:
                async with asyncio.timeout(delay_s):
                    await self._wake.wait()
            except TimeoutError:
                return

    def _say_joining(self) -> None:
        """Logs now and then why joining takes long."""
        if (why := self.joining_state) and self._clock.lease_s() >= self._say_joining_s:
            self._say_joining_s += _SAY_AGAIN_S
            _log.warning("cluster.still_joining", why=why)

    def _say_shared(self) -> None:
        """Logs nodes that share an address, once: they exclude each other and join again, for ever."""
        shared = self._core.shared_addresses
        if shared and shared != self._said_shared:
            self._said_shared = shared
            for address, nodes in shared.items():
                _log.error("cluster.address_shared", address=address, nodes=nodes, hint=_OWN_ADDRESS)

    def _begin_anew(self, why: str) -> None:
        """Ends this life of the node, with all that rests on it, and joins as a new incarnation."""
        self._valid_until_s = float("-inf")
        node, facts = self.myself.node, self._core.facts
        self._departed[str(node)] = None
        self._core = self._born(NodeId(node.name, self._randomness.token(_INCARNATION_BYTES).hex()))
        self._core.facts = facts
        if self._leaving:
            self._core.leave(self._clock.lease_s())
        self.changes[MemberChange.EXCLUDED] += 1
        _log.warning("cluster.excluded", node=str(node), why=why, hint="it joins again")
        self._owner.excluded()

    async def _depart(self) -> None:
        for member in list(self._departed):
            try:
                async with asyncio.timeout(self._settings.announce_s):
                    await self._store.depart(member)
            except (JournalError, TimeoutError) as error:
                self._failed("cluster.not_departed", error)
                return
            del self._departed[member]

    def _failed(self, what: str, error: JournalError | TimeoutError) -> None:
        why = str(error) or f"the store has not answered within {self._settings.announce_s:g} s"
        if why != self._said_why:
            # It is tried four times a second.
            self._said_why = why
            _log.warning(what, why=why)
        if isinstance(error, JournalFailed):
            self._fatal(error)

    def _ended(self, task: asyncio.Task[None]) -> None:
        """Treats a crash of the membership task as fatal: without it this node would not know the owners of shards."""
        if not task.cancelled() and (error := task.exception()) is not None:
            _log.critical("cluster.crashed", exc_info=error)
            self._fatal(JournalFailed(f"The membership task crashed with {error!r}. This process must exit."))

    # ---------------------------------------------------------------------------------------------------- telling

    def _say_look(self) -> None:
        self._send(self._connected)

    def _connect(self) -> None:
        """Connects to the members that are not reached yet, before a call needs them."""
        unreached = (member for member in self._core.members if not member.reachable)
        self._send(member.address for member in unreached if not (member.client and self._client))

    def _send(self, addresses: Iterable[str]) -> None:
        for address in sorted(set(addresses)):
            if address and address != self._remoting.address:
                self._remoting.send(address, MembersChanged(), urgent=True)

    def _tell(self) -> None:
        before, self._members = self._members, self._core.members
        self._changed.set()
        self._wake.set()
        for change, member in changes(before, self._members):
            self.changes[change] += 1
            if member.node != self.myself.node:
                is_grave = change in _GRAVE and member.status is not Status.LEAVING and not self._leaving
                write = _log.warning if is_grave else _log.info
                if member.client or self._client:
                    write = _log.debug
                write(f"cluster.member_{change.value}", member=str(member.node), address=member.address)
        for changed in self._subscribers:
            changed()
