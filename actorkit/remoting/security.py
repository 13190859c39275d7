"""Protection of a listening node: a secret worth the name or loopback only, and a limit on new connections."""

from __future__ import annotations

from collections import OrderedDict
from ipaddress import ip_address

from actorkit.errors import ConfigurationError
from actorkit.remoting.handshake import SECRET_MIN_BYTES

__all__ = ["Admission", "checked_secret", "host_and_port", "is_any_address", "is_loopback"]
_HOSTS_MAX = 1_000


def checked_secret(secret: str | bytes | None) -> bytes:
    """The secret as bytes, empty for none. Raises ``ConfigurationError`` where it is too short to be one."""
    if secret is None:
        return b""
    data = secret.encode() if isinstance(secret, str) else secret
    if len(data) < SECRET_MIN_BYTES:
        raise ConfigurationError(
            f"The remoting secret must have at least {SECRET_MIN_BYTES} bytes, but this one has {len(data)}. Create "
            "one with: python -c 'import secrets; print(secrets.token_hex(32))'"
        )
    return data


def host_and_port(address: str) -> tuple[str, int]:
    """Raises ``ConfigurationError`` for what is not ``host:port`` or ``[host]:port``."""
    host, colon, port = address.rpartition(":")
    host = host[1:-1] if host.startswith("[") and host.endswith("]") else host
    if not colon or not host or not port.isascii() or not port.isdigit() or int(port) > 0xFFFF:
        raise ConfigurationError(f"{address!r} is not a valid address. Use the form host:port.")
    return host, int(port)


def is_loopback(address: str) -> bool:
    """True if only this machine can reach it. A name other than ``localhost`` is taken as not."""
    host, _ = host_and_port(address)
    if host == "localhost":
        return True
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return False


def is_any_address(address: str) -> bool:
    """True if it stands for all addresses of the machine: one can listen there, and nobody can connect."""
    return host_and_port(address)[0] in ("0.0.0.0", "::", "*")  # noqa: S104 - told apart, not listened on


class Admission:
    """Limits the rate of new connections, with a token bucket (Turner, 1986) for each host.

    Bounded in memory: hosts that were not heard of for longest are forgotten.
    """

    def __init__(self, *, rate_per_s: float, burst: int) -> None:
        self._rate_per_s = rate_per_s
        self._burst = float(burst)
        self._buckets: OrderedDict[str, tuple[float, float]] = OrderedDict()

    def admit(self, now_s: float, host: str) -> bool:
        """True if one more connection from that host may be made now."""
        tokens, then_s = self._buckets.pop(host, (self._burst, now_s))
        tokens = min(self._burst, tokens + (now_s - then_s) * self._rate_per_s)
        admitted = tokens >= 1.0
        self._buckets[host] = (tokens - 1.0 if admitted else tokens, now_s)
        if len(self._buckets) > _HOSTS_MAX:
            self._buckets.popitem(last=False)
        return admitted
