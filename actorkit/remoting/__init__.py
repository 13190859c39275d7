"""Authenticated, ordered messaging between nodes, with batching and heartbeats.

Start reading at `Remoting`. It runs over a `Transport`: WebSockets in production, and a simulated network in tests.
"""

from actorkit.remoting.aiohttp_transport import AiohttpTransport
from actorkit.remoting.connection import RemotingCounters
from actorkit.remoting.events import Connected, Disconnected, Peer, PeerEvent, Unreachable
from actorkit.remoting.handshake import PROTOCOL_VERSIONS
from actorkit.remoting.remoting import Remoting
from actorkit.remoting.settings import RemotingSettings
from actorkit.remoting.tls import TlsContexts, mutual_tls
from actorkit.remoting.transport import Acceptor, Link, LinkHandler, Transport

__all__ = [
    "PROTOCOL_VERSIONS",
    "Acceptor",
    "AiohttpTransport",
    "Connected",
    "Disconnected",
    "Link",
    "LinkHandler",
    "Peer",
    "PeerEvent",
    "Remoting",
    "RemotingCounters",
    "RemotingSettings",
    "TlsContexts",
    "Transport",
    "Unreachable",
    "mutual_tls",
]
