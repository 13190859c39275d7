"""Access to the operations port: a token derived from the journal's secret, and no pages of other sites.

Whoever can read the journal can do anything with it, so that is who operates its nodes: there is nothing to hand out.
"""

from __future__ import annotations

import hmac
from functools import lru_cache
from ipaddress import ip_address
from urllib.parse import urlsplit

__all__ = ["is_foreign_page", "is_local", "is_token", "operator_token"]


def operator_token(secret: bytes) -> str:
    """The bearer token of all nodes of a journal; empty where there is no secret, since only one process has it."""
    return hmac.digest(secret, b"actorkit operations", "sha256").hex() if secret else ""


def is_token(authorization: str, token: str) -> bool:
    """True if a request's ``Authorization`` shows the token."""
    scheme, _, shown = authorization.partition(" ")
    return (
        bool(token)
        and scheme.lower() == "bearer"
        and hmac.compare_digest(shown.strip().encode(errors="replace"), token.encode())
    )


@lru_cache(maxsize=256)
def is_local(host: str) -> bool:
    """True if a host, with or without a port, is this machine for itself."""
    try:
        name = urlsplit(f"//{host}").hostname or ""
        return name == "localhost" or ip_address(name).is_loopback
    except ValueError:
        return False


def is_foreign_page(host: str, origin: str | None) -> bool:
    """True if a browser on this machine asks for a page of another site.

    To be asked by servers that only this machine reaches and that want no token. ``host`` and ``origin`` are the
    request's headers. A page's own name may lead to 127.0.0.1 (DNS rebinding): then the browser takes the server for
    that site, and only the name in ``Host`` tells.
    """
    return bool(host) and (not is_local(host) or (origin is not None and origin.partition("://")[2] != host))
