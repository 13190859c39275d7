"""Who may call the service: bearer tokens and their roles, or else the programs of this machine."""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from functools import lru_cache
from hashlib import sha256
from pathlib import Path
from typing import Final

from aiohttp import web

from actorkit.http import Allow
from actorkit.operations import is_foreign_page, is_local
from actorkit.problems import Problem
from examples.capacity_service.http.page_access import is_own_page

_ROLES: Final = ("read", "sell")
_FOR_READERS: Final = (
    "/rpc/availability",
    "/rpc/availability/changes",
    "/rpc/pools/{pool_id}",
    "/openapi.json",
    "/page/state",
    "",
)
"""The routes of the role ``read``. A request without a route gets 404 or 405."""
_NOT_FOR_SELLERS: Final = ("/rpc/pools", "/rpc/pools/{pool_id}/reservations")
_ALLOWED: Final = Allow()
"""A token stands for a program, and not for a user. So all clients share their keys, and events name no user."""

_is_bearer: Final = re.compile(r"[A-Za-z0-9._~+/-]+=*").fullmatch
_is_foreign_page: Final = lru_cache(maxsize=100)(is_foreign_page)


@dataclass(frozen=True, slots=True)
class Access:
    """The default admits the programs of this machine."""

    tokens: BearerTokens | None = None
    behind_proxy: bool = False
    """Only a proxy that authenticates can reach the node."""

    @property
    def is_for_loopback(self) -> bool:
        return self.tokens is None and not self.behind_proxy

    def check(self, request: web.Request) -> Allow:
        """Raise ``Problem`` unless the client may call the request's route."""
        if self.tokens is None:
            self._check_without_tokens(request)
            return _ALLOWED
        role = self.tokens.role(request.headers.get("Authorization", ""))
        if role is None:
            detail = "Send a valid token in the header Authorization: Bearer <token>."
            raise Problem(401, "unauthenticated", detail, headers={"WWW-Authenticate": "Bearer"})
        resource = request.match_info.route.resource
        route = "" if resource is None else resource.canonical
        if role == "read" and route not in _FOR_READERS:
            raise Problem(403, "forbidden", "A token with the role read may only read pools and availability.")
        if role == "sell" and route in _NOT_FOR_SELLERS:
            detail = "A token with the role sell may not change pools or list their reservations."
            raise Problem(403, "forbidden", detail)
        return _ALLOWED

    def _check_without_tokens(self, request: web.Request) -> None:
        # `actorkit node` listens wherever it is told to.
        if not self.behind_proxy and not is_loopback(request.remote or ""):
            raise Problem(403, "forbidden", "A node without tokens accepts requests only from its own machine.")
        origin = request.headers.get("Origin")
        if origin is not None and is_own_page(request):
            origin = None
        if _is_foreign_page(request.headers.get("Host", ""), origin):
            own = request.get_extra_info("sockname")
            if own is not None and is_loopback(str(own[0])):
                detail = "A node without --http-tokens does not accept requests from web pages of other sites."
                raise Problem(403, "forbidden", detail)


@lru_cache(maxsize=100)
def is_loopback(ip: str) -> bool:
    return is_local(ip) or is_local(f"[{ip}]")


class BearerTokens:
    """The tokens that clients may show, kept as digests: a comparison of digests does not tell how near a guess was."""

    def __init__(self, roles: Mapping[str, str], file: Path | None = None) -> None:
        self.file = file
        self._roles = {_digest(token): role for token, role in roles.items()}

    @classmethod
    def parse(cls, text: str, file: Path | None = None) -> BearerTokens:
        """A line has a token and an optional role, unless it is empty or begins with #. Raises ``ValueError``."""
        lines = [line for line in map(str.strip, text.splitlines()) if line and not line.startswith("#")]
        if not lines:
            raise ValueError("it contains no token")
        roles: dict[str, str] = {}
        for number, line in enumerate(lines, 1):
            token, *rest = line.split()
            role = " ".join(rest)
            if token.lower() in _ROLES:
                raise ValueError(f"token {number} is missing: write it before the role {token}")
            if _is_bearer(token) is None or role not in ("", *_ROLES):
                raise ValueError(
                    f"token {number} is invalid: use only letters, digits and ._~+/-, and then read, sell or no role"
                )
            if roles.setdefault(token, role) != role:
                raise ValueError(f"token {number} has another role on an earlier line: remove one of them")
        return cls(roles, file)

    def role(self, authorization: str) -> str | None:
        """Return the role of the token in an ``Authorization``: empty if it has none, and ``None`` if it is unknown."""
        scheme, _, token = authorization.partition(" ")
        if scheme.lower() != "bearer":
            return None
        return self._roles.get(_digest(token.strip()))


def _digest(token: str) -> bytes:
    return sha256(token.encode("utf-8", "replace")).digest()
