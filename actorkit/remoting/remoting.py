"""Remoting: messages of declared types between nodes, over one connection for each pair of them.

::

    remoting = Remoting(node=NodeId("n1", token), address="127.0.0.1:9080", transport=transport)
    remoting.register(Ping, lambda peer, ping: remoting.send(peer.address, Pong(ping.number)))
    remoting.subscribe(print)
    await remoting.start()

What is promised: a message arrives at most once, and messages from one life of a node to another arrive in the order in
which they were sent. Where a connection breaks, what was under way may be lost; ``Disconnected`` is told before
anything of a later connection arrives. There are no replies here: those are messages of the layers above.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

import msgspec
import structlog

from actorkit._util.clock import Randomness
from actorkit.errors import ConfigurationError, DeclarationError, Overloaded
from actorkit.ids import NodeId
from actorkit.remoting.connection import RemotingCounters
from actorkit.remoting.events import Peer, PeerEvent
from actorkit.remoting.handshake import PROTOCOL_VERSIONS, Local
from actorkit.remoting.peering import Peering
from actorkit.remoting.security import checked_secret, is_loopback
from actorkit.remoting.settings import RemotingSettings
from actorkit.remoting.transport import Transport
from actorkit.wire.codec import Codec

__all__ = ["Remoting"]

M = TypeVar("M", bound=msgspec.Struct)

_log = structlog.get_logger("actorkit.remoting")


class Remoting:
    """Messages between one node and the others. Everything happens on the loop; no call here blocks."""

    def __init__(
        self,
        *,
        node: NodeId,
        address: str,
        transport: Transport,
        randomness: Randomness,
        secret: str | bytes | None = None,
        listen: str | None = None,
        settings: RemotingSettings = RemotingSettings(),  # noqa: B008 - frozen
        versions: tuple[int, int] = PROTOCOL_VERSIONS,
    ) -> None:
        """``address`` is where the others reach this node, ``host:port``; ``listen`` where it listens, if that differs.

        Port 0 is replaced by a free one on start. ``secret`` is the same on all nodes of the cluster; without one (or
        mutual TLS in the transport) only loopback may be listened on. Raises ``ConfigurationError``.
        """
        self.node = node
        self.address = address
        self.settings = settings
        self.listens = listen if listen is not None else address
        local = Local(node=node, address=address, secret=checked_secret(secret), versions=versions)
        if not (local.secret or transport.private or is_loopback(self.listens)):
            raise ConfigurationError(
                f"Remoting does not listen on {self.listens} without authentication, because any host could then act "
                "as a node. Set the same secret on all nodes, use mutual TLS, or listen on 127.0.0.1."
            )
        self.expects: Callable[[str], bool] = lambda address: True
        """True if a node that has the secret, and calls itself by this address, may connect."""
        self._codec = Codec(settings.wire)
        self.receivers: dict[type[msgspec.Struct], Callable[[Peer, Any], None]] = {}
        """The receiver of each type of message; ``register`` adds to it."""
        self._peering = Peering(local, transport, self._codec, randomness, settings, self)
        self._subscribers: list[Callable[[PeerEvent], None]] = []

    def register(self, message_type: type[M], receive: Callable[[Peer, M], None]) -> None:
        """Messages of this type may be sent, and those that come are given to ``receive``, which must not block.

        Raises ``DeclarationError`` where it is no message type (see ``actorkit.wire.codec``) or has a receiver.
        """
        self._codec.declare(message_type)
        if message_type in self.receivers:
            raise DeclarationError(
                f"Messages of the type {message_type.__qualname__} already have a receiver. Register each type once."
            )
        self.receivers[message_type] = receive

    def subscribe(self, changed: Callable[[PeerEvent], None]) -> None:
        """Has ``changed`` told what becomes of peers, in order with the messages that come from them."""
        self._subscribers.append(changed)

    def send(self, address: str, message: msgspec.Struct, fill: float = 1.0, *, urgent: bool = False) -> bool:
        """Queues a message for the node at an address; it leaves at the end of this turn of the loop, or once there is
        a connection, which is made where there is none.

        False: it was surely not sent, because the outbox is full or the node could not be reached a moment ago. True:
        it arrives, or ``Disconnected`` or ``Unreachable`` is told. Raises ``UnknownMessage`` for a type that is not
        registered, ``MessageTooLarge`` and ``UndecodableMessage`` for what cannot travel.

        ``fill`` is how full the outbox may be with it, in times of its bounds: less than 1 leaves room for others, more
        is for what the peer waits for as long as the connection lives, and ``inf`` takes it in any case. ``urgent``:
        it is small, does not wait behind the others, and has room where these have none.
        """
        return self._peering.send(address, self._codec.encode(message), fill, urgent=urgent)

    def full(self, address: str, fill: float = 1.0) -> Overloaded:
        """Returns the error for a message that has just found no room: which bound was reached."""
        settings, route = self.settings, self._peering.routes.get(address)
        if route is not None and len(route.outbox) >= settings.outbox_max_messages * fill:
            limit, setting = settings.outbox_max_messages, "RemotingSettings.outbox_max_messages"
        else:
            limit, setting = settings.outbox_max_bytes, "RemotingSettings.outbox_max_bytes"
        return Overloaded(f"the send buffer for {address}", limit=int(limit * fill), setting=setting)

    def connected(self, address: str) -> Peer | None:
        """The peer connected at an address, if any."""
        return self._peering.at(address)

    @property
    def peers(self) -> list[Peer]:
        """All nodes that are connected."""
        return [peer for peer in map(self._peering.at, list(self._peering.open)) if peer is not None]

    @property
    def counters(self) -> RemotingCounters:
        """Counts of what has been done so far."""
        return self._peering.counters

    @property
    def queued_messages(self) -> int:
        """Messages that wait for their peers, all told."""
        return sum(len(route.outbox) for route in self._peering.routes.values())

    async def start(self) -> None:
        """Listens. Raises ``OSError`` where the address cannot be had."""
        self.address = await self._peering.start(self.listens)

    async def stop(self) -> None:
        """Sends what is queued where there is a connection, says farewell, and closes everything."""
        await self._peering.stop()

    def receiver_failed(self, message: msgspec.Struct, error: Exception) -> None:
        """Reports a receiver that has raised; the defect affects no other."""
        self.counters.receivers_failed += 1
        _log.error("remoting.receiver_failed", message=type(message).__qualname__, exc_info=error)

    def tell(self, event: PeerEvent) -> None:
        """Tells all subscribers what has become of a peer."""
        for changed in self._subscribers:
            try:
                changed(event)
            except Exception as error:  # noqa: BLE001 - the others are told too
                self.counters.receivers_failed += 1
                _log.error("remoting.subscriber_failed", told=repr(event), exc_info=error)
