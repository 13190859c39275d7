"""Sharding over the nodes of a cluster (a shell): takes, serves and hands off shards as ``Handoffs`` decides.

The placement follows the members that are up; the store says who owns what, through ``Leases``; ``Router`` is
told, for the calls on their way. Implements ``Sharing`` of the region and ``ShardOwner`` of the cluster.
"""

from __future__ import annotations

import asyncio

from actorkit.clock import Randomness
from actorkit.cluster.cluster import Cluster
from actorkit.cluster.member import Status
from actorkit.remoting.events import Peer
from actorkit.remoting.remoting import Remoting
from actorkit.sharding.effects import Effects
from actorkit.sharding.handoff import (
    Acquire,
    AskNow,
    Drain,
    Evict,
    Handoffs,
    Offer,
    Release,
    Serve,
    ShardEffect,
    ShardPhase,
    StopAcquiring,
)
from actorkit.sharding.incoming import Incoming
from actorkit.sharding.messages import RemoteCall, RemoteReply, RemoteReturn, ShardReleased, ShardsOwned
from actorkit.sharding.placement import place
from actorkit.sharding.region import Region
from actorkit.sharding.router import Router
from actorkit.sharding.routing import Routing
from actorkit.sharding.settings import ShardingSettings
from actorkit.sharding.shard import Shard

__all__ = ["ClusterSharding"]

_POLL_S = 0.01
"""The interval at which a leaving node checks whether it is done."""


class ClusterSharding:
    """The shards of one node of a cluster."""

    def __init__(
        self,
        region: Region,
        remoting: Remoting,
        cluster: Cluster,
        *,
        shards: int,
        settings: ShardingSettings,
        randomness: Randomness,
    ) -> None:
        address = remoting.address
        self._remoting = remoting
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
            remoting=remoting,
            deliver=region.enter,
            drives=region.drives,
            look=cluster.look,
            margin_s=settings.remote_margin_s,
        )
        self.handoffs = Handoffs(address, shards, settings=settings, quiet=region.idle)
        self._effects = Effects(self.handoffs, self._do)
        self._telling: asyncio.Handle | None = None
        self.tenures: dict[int, int] = {}
        """Shards whose calls are taken here, each with its tenure."""
        self.handed_off = 0
        """Count of shards that were handed to others."""
        self.taken = 0
        """Count of shards that were acquired: handed over, or taken over from an owner that was lost."""
        self.incoming = Incoming(region, shards=shards, accepts=self.handoffs.accepts, remoting=remoting)
        region.share(self.router, self)
        remoting.register(RemoteCall, lambda peer, call: self.incoming.call(peer.address, call))
        remoting.register(RemoteReply, lambda peer, reply: self.router.answered(peer.address, reply))
        remoting.register(RemoteReturn, lambda peer, message: self.router.returned(peer.address, message))
        remoting.register(ShardsOwned, lambda peer, message: self._take(peer.address, message.shards))
        remoting.register(ShardReleased, self._released)
        cluster.subscribe(self._changed)

    def close(self) -> None:
        self._effects.cancel_timer()
        if self._telling is not None:
            self._telling.cancel()
        self.router.close()

    async def hand_over(self) -> None:
        """Returns when no shard is owned here any more, or nobody is there to take any; at the latest after
        ``ShardingSettings.drain_timeout_s``. The node is leaving, so the placement gives it nothing."""
        until_s = self._loop.time() + self._settings.drain_timeout_s
        while self.handoffs.owned and self._loop.time() < until_s and self._cluster.up:
            await asyncio.sleep(_POLL_S)
        # What others have sent to the shards that they took for ours is on its way back to them.
        await asyncio.sleep(_POLL_S)

    @property
    def waits_for_shards(self) -> bool:
        """True if some shard should be owned here, and is not yet."""
        return ShardPhase.WANTED in self.handoffs.phases().values()

    async def served(self) -> None:
        """Returns when every shard that should be owned here is."""
        while self.waits_for_shards:
            await asyncio.sleep(_POLL_S)

    # --------------------------------------------------------------------------------------------------------- inputs

    def acquired(self, shard: Shard) -> None:
        self.taken += shard.unbroken_since == shard.epoch
        self.handoffs.acquired(self._loop.time(), shard.shard, shard.unbroken_since)
        self._effects.carry_out()

    def lost(self, shard: Shard) -> None:
        self.handoffs.lost(self._loop.time(), shard.shard)
        self._effects.carry_out()

    def confirmed(self) -> None:
        self._region.leases.confirmed()

    def excluded(self) -> None:
        self._region.leases.excluded()

    def connected(self, address: str) -> None:
        """Notes a new connection, and tells that node which shards are owned here."""
        self._connected.add(address)
        self.router.connected(address)
        if self.tenures:
            self._remoting.send(address, ShardsOwned(dict(self.tenures)))

    def lost_contact(self, address: str) -> None:
        """Notes that the connection to a node has broken, or none can be made."""
        self._connected.discard(address)
        self.incoming.disconnected(address)
        self.router.disconnected(address)

    def _take(self, address: str, shards: dict[int, int]) -> None:
        shards = {shard: tenure for shard, tenure in shards.items() if shard < self._shards}
        self.router.told(address, shards.items())
        for shard, tenure in shards.items():
            self.handoffs.told(self._loop.time(), shard, tenure)
        self._effects.carry_out()

    def _released(self, peer: Peer, message: ShardReleased) -> None:
        if message.shard < self._shards:
            self.handoffs.offered(message.shard)
            self._effects.carry_out()

    def _changed(self) -> None:
        """Handles a change of the members, or of what they say of themselves."""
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
            placement = place(self._shards, up)
            self.handoffs.placed(self._loop.time(), [None if name is None else up[name] for name in placement])
            self._effects.carry_out()

    # ------------------------------------------------------------------------------------------------------- effects

    def _do(self, effect: ShardEffect) -> None:
        region, number = self._region, effect.shard
        shard = region.shard(number)
        match effect:
            case Acquire():
                region.leases.want(shard)
            case StopAcquiring():
                region.leases.unwant(shard)
            case AskNow():
                region.leases.ask_now()
            case Serve(tenure=tenure):
                self._serve(number, tenure)
                self.router.acquired(number, tenure)
            case Drain():
                shard.drain()
                self._serve(number, None)
            case Evict():
                self._serve(number, None)
                self.router.released(number)
                region.evict(shard)
            case Release():
                region.begin_task(self._release(shard), "actorkit.release")
            case _:
                assert isinstance(effect, Offer)
                self._remoting.send(effect.to, ShardReleased(number))

    def _serve(self, shard: int, tenure: int | None) -> None:
        if self.tenures.get(shard) == tenure:
            return
        if tenure is None:
            del self.tenures[shard]
        else:
            self.tenures[shard] = tenure
        if self._telling is None:
            self._telling = self._loop.call_soon(self._tell)

    def _tell(self) -> None:
        """Tells the others what is served here now; whoever misses it reads it in the store."""
        self._telling = None
        shards = dict(self.tenures)
        self._cluster.serves(shards)
        for address in sorted(self._connected):
            self._remoting.send(address, ShardsOwned(shards))

    async def _release(self, shard: Shard) -> None:
        await self._region.leases.release([shard])
        self.handed_off += 1
        self.handoffs.released(self._loop.time(), shard.shard)
        self._effects.carry_out()
