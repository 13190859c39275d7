"""The options of a node. The reader of ``actorkit node`` takes them from flags, variables and a TOML file."""

from pathlib import Path
from typing import Any

import msgspec

from actorkit import SystemSettings
from actorkit.cli.node_options import host_and_port
from actorkit.journal.protocols import Store

__all__ = ["Address", "NodeSettings"]


class Address(msgspec.Struct, frozen=True):
    """A host and a port."""

    host: str
    port: int

    @classmethod
    def parse(cls, text: str) -> Address:
        """Raises ``ConfigurationError``."""
        return cls(*host_and_port(text))

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


class NodeSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The options of one node."""

    name: str
    http: Address
    journal: str | Store
    shards: int
    http_tokens: Path | None
    request_deadline_s: float
    released_memory_s: float
    keys_max: int
    system: SystemSettings = SystemSettings()
    member: dict[str, Any] = {}
    """Further arguments of the ``ActorSystem``, such as its addresses and TLS."""
    http_access: str = "auto"
    """With ``proxy``, the node may listen beyond loopback without tokens."""
    leave_delay_s: float = 0.0
    """A leaving node reports for this long that it is not ready, before it hands over its shards."""
    program: str = "actorkit demo"
    """The command that runs the service on this machine, for the page's hint."""
