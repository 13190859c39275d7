"""Sharding over the nodes of a cluster (a shell): feeds routing and hand-offs with who is there, and what they say.

The placement follows the members that are up; the store says who owns what. Implements ``ShardOwner`` of the cluster.
"""

from __future__ import annotations

import asyncio

from actorkit.clock import Randomness
from actorkit.cluster.cluster import Cluster
from actorkit.cluster.member import Status
from actorkit.sharding.handoff import Handoffs, Phase
from actorkit.sharding.incoming import Incoming
from actorkit.sharding.messages import RemoteCall, RemoteReply, RemoteReturn, ShardReleased, ShardsOwned
from actorkit.sharding.messenger import Messenger, Sender
from actorkit.sharding.ownership import Ownership
from actorkit.sharding.placement import PlacedMember, place
from actorkit.sharding.region import Region
from actorkit.sharding.router import Router
from actorkit.sharding.routing import Routing
from actorkit.sharding.settings import ShardingSettings

__all__ = ["ClusterSharding"]

_POLL_S = 0.01
"""The interval at which leaving looks if it is done."""


class ClusterSharding:
    """The shards of one node of a cluster."""

    def __init__(
        self,
        region: Region,
        messenger: Messenger,
        cluster: Cluster,
        *,
        shards: int,
        settings: ShardingSettings,
        randomness: Randomness,
    ) -> None:
        address = messenger.address
        self._address = address
        self._messenger = messenger
        self._cluster = cluster
        self._region = region
        self._shards = shards
        self._settings = settings
        self._loop = asyncio.get_running_loop()
        self._connected: set[str] = set()
        self._told: dict[str, dict[int, int]] = {}
        """The shards that each member has said last, in the store, that it owns; by address."""
        self._placed: tuple[str, ...] = ()
        routing = Routing(address, shards, settings=settings, randomness=randomness)
        self.router = Router(
            routing,
            messenger=messenger,
            deliver=region.enter,
            drives=region.drives,
            look=cluster.look,
            margin_s=settings.remote_margin_s,
        )
        self.ownership = Ownership(
            Handoffs(address, shards, settings=settings, quiet=region.idle),
            router=self.router,
            region=region,
            send=messenger.send,
            serves=self._serves,
        )
        self.incoming = Incoming(region, shards=shards, accepts=self.ownership.accepts, messenger=messenger)
        region.share(self.router, self.ownership)
        messenger.register(RemoteCall, lambda peer, call: self.incoming.call(peer.address, call))
        messenger.register(RemoteReply, lambda peer, reply: self.router.answered(peer.address, reply))
        messenger.register(RemoteReturn, lambda peer, message: self.router.returned(peer.address, message))
        messenger.register(ShardsOwned, self._owned)
        messenger.register(ShardReleased, self._released)
        cluster.subscribe(self._changed)

    def close(self) -> None:
        self.ownership.close()
        self.router.close()

    async def hand_over(self) -> None:
        """Returns when no shard is owned here any more, or nobody is there to take any; at the latest after
        ``ShardingSettings.drain_timeout_s``. The node is leaving, so the placement gives it nothing."""
        until_s = self._loop.time() + self._settings.drain_timeout_s
        while self.ownership.owned and self._loop.time() < until_s and self._cluster.up:
            await asyncio.sleep(_POLL_S)
        # What others have sent to the shards that they took for ours is on its way back to them.
        await asyncio.sleep(_POLL_S)

    @property
    def waits_for_shards(self) -> bool:
        """True if some shard should be owned here, and is not yet."""
        return Phase.WANTED in self.ownership.phases.values()

    async def served(self) -> None:
        """Returns when every shard that should be owned here is."""
        while self.waits_for_shards:
            await asyncio.sleep(_POLL_S)

    # --------------------------------------------------------------------------------------------------------- inputs

    def confirmed(self) -> None:
        self._region.leases.confirmed()

    def excluded(self) -> None:
        self._region.leases.excluded()

    def connected(self, address: str) -> None:
        """There is a connection to a node, which is told at once what is owned here."""
        self._connected.add(address)
        self.router.connected(address)
        if self.ownership.served:
            self._messenger.send(address, ShardsOwned(dict(self.ownership.served)))

    def lost_contact(self, address: str) -> None:
        """The connection to a node has broken, or none can be made."""
        self._connected.discard(address)
        self.incoming.disconnected(address)
        self.router.disconnected(address)

    def _owned(self, peer: Sender, message: ShardsOwned) -> None:
        self._take(peer.address, message.shards)

    def _take(self, address: str, shards: dict[int, int]) -> None:
        shards = {shard: tenure for shard, tenure in shards.items() if shard < self._shards}
        self.router.told(address, shards.items())
        self.ownership.told(shards.items())

    def _released(self, peer: Sender, message: ShardReleased) -> None:
        if message.shard < self._shards:
            self.ownership.offered(message.shard)

    def _serves(self, shards: dict[int, int]) -> None:
        """Ownership here has changed: the others are told at once, and whoever misses it reads it in the store."""
        self._cluster.serves(shards)
        for address in sorted(self._connected):
            self._messenger.send(address, ShardsOwned(shards))

    def _changed(self) -> None:
        """Members have changed, or what they say of themselves."""
        members, owned = self._cluster.members, self._cluster.owned
        # Before the store has answered, nobody knows who else is there.
        has_owners = not self._cluster.valid() or any(member.owns for member in members)
        self.router.members({member.address for member in members}, has_owners=has_owners)
        for address, shards in owned.items():
            if self._told.get(address) != shards:
                self._take(address, shards)
        self._told = owned
        up = {member.node.name: member.address for member in members if member.status is Status.UP and member.owns}
        placed = (*up, *up.values())
        if placed != self._placed:
            self._placed = placed
            placement = place(self._shards, [PlacedMember(name) for name in up])
            self.ownership.placed([None if name is None else up[name] for name in placement])
