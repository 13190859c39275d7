"""Clustering: this process among the others that have the same journal. Wires remoting, membership and sharding."""

from __future__ import annotations

from collections.abc import Callable

from actorkit._util.clock import Clock, Randomness
from actorkit.cluster.cluster import Cluster
from actorkit.config import SystemSettings
from actorkit.errors import ConfigurationError, ConnectionFailed, JournalFailed
from actorkit.ids import NodeId
from actorkit.journal.protocols import Store
from actorkit.readmodel.read_model import ReadModel
from actorkit.remoting.aiohttp_transport import AiohttpTransport
from actorkit.remoting.events import Connected, PeerEvent
from actorkit.remoting.remoting import Remoting
from actorkit.remoting.security import is_any_address
from actorkit.remoting.tls import TlsContexts
from actorkit.remoting.transport import Acceptor, Link, LinkHandler, Transport
from actorkit.serialization.encoding import CONTENT_MAX_BYTES
from actorkit.sharding.incoming import Incoming
from actorkit.sharding.region import Region

__all__ = ["Clustering"]

_AROUND_PAYLOAD_BYTES = 1 << 16
"""The most that a message has besides a payload of the journal: names, ids, traces."""


class NoTransport:
    """The ``Transport`` of a process whose journal nobody else can open: there is nobody to talk to."""

    private = True

    async def listen(self, address: str, acceptor: Acceptor) -> str:
        return address

    async def connect(self, address: str, opened: Callable[[Link], LinkHandler]) -> None:
        raise ConnectionFailed(address, "this node's journal is in memory, so it cannot have peers")

    async def close(self) -> None:
        pass


class Clustering:
    """One node's part in its cluster."""

    def __init__(
        self,
        *,
        node: NodeId,
        store: Store,
        settings: SystemSettings,
        clock: Clock,
        randomness: Randomness,
        listen: str | None,
        advertise: str | None,
        tls: TlsContexts | None,
        transport: Transport | None,
    ) -> None:
        """Wires the parts to a store that is open. Raises ``ConfigurationError``."""
        largest = max(store.capabilities.payload_max_bytes, CONTENT_MAX_BYTES) + _AROUND_PAYLOAD_BYTES
        if settings.remoting.wire.message_max_bytes < largest:
            raise ConfigurationError(
                f"WireSettings.message_max_bytes is {settings.remoting.wire.message_max_bytes}, but the journal's "
                f"records may need messages of up to {largest} bytes. Set it to at least that size on every node."
            )
        self._node = node
        self._store = store
        self._settings = settings
        self._clock = clock
        self._randomness = randomness
        listen = listen or f"{store.local_host}:0"
        host, _, port = listen.rpartition(":")
        if transport is None:
            transport = (
                AiohttpTransport(settings.remoting, tls=tls) if store.capabilities.multi_process else NoTransport()
            )
        self.remoting = Remoting(
            node=node,
            address=advertise or f"{store.local_host if is_any_address(listen) else host}:{port}",
            transport=transport,
            randomness=randomness,
            secret=store.secret or None,
            listen=listen,
            settings=settings.remoting,
        )
        self.cluster: Cluster
        self.incoming: Incoming
        self._region: Region
        self._read_model: ReadModel

    async def listen(
        self, *, owns: bool, client: bool = False, labels: dict[str, str], fatal: Callable[[JournalFailed], None]
    ) -> None:
        """Listens for other nodes. Raises ``OSError`` where the address cannot be bound."""
        await self.remoting.start()
        self.cluster = Cluster(
            self.remoting,
            self._store,
            node=self._node,
            clock=self._clock,
            randomness=self._randomness,
            fatal=fatal,
            owns=owns,
            client=client,
            labels=labels,
            settings=self._settings.cluster,
        )
        self.remoting.expects = self.cluster.expects

    def start(self, region: Region, read_model: ReadModel) -> None:
        """Joins the others, with a region that has been started and a read model that has all types."""
        read_model.replicate(self.remoting, region, is_off=self.cluster.myself.client)
        self._read_model = read_model
        self._region = region
        self.incoming = Incoming(region, self.remoting)
        self.cluster.subscribe(self._changed)
        self.remoting.subscribe(self._peer_changed)
        self.cluster.start(region.leases)

    async def leave(self) -> None:
        """Hands all shards off, and waits for a limited time until others have them."""
        self.cluster.leave()
        await self._region.leases.wait_until_handed_off()

    def _peer_changed(self, event: PeerEvent) -> None:
        replicator = self._read_model.replicator
        if isinstance(event, Connected):
            self.cluster.connected(event.address)
            self._region.router.connected(event.address)
            self._region.leases.connected(event.address)
            replicator.connected(event.address)
        else:
            self.incoming.disconnected(event.address)
            self._region.router.disconnected(event.address)
            self.cluster.lost(event.address)
            replicator.lost_contact(event.address)

    def _changed(self) -> None:
        others = (member for member in self.cluster.members if member.node != self.cluster.myself.node)
        self._read_model.replicator.set_peers(
            member.address
            for member in others
            if member.reachable and not (member.client or self.cluster.myself.client)
        )
