"""The server's side of the page at ``/``: its files, and the state that it polls.

The state has a bounded size. The parts that are the same for all viewers are computed once for all of them.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from contextlib import closing
from importlib.resources import files
from pathlib import Path
from typing import Final

import msgspec
from aiohttp import web

from actorkit import ActorSystem
from actorkit.operations import members_of
from actorkit.readmodel import View, between
from examples.capacity_service.answers import PoolView
from examples.capacity_service.entity import Pool
from examples.capacity_service.hints import node_token
from examples.capacity_service.page_access import content_security_policy, page_pass

__all__ = ["FILES", "PageState", "serve_file"]

ROWS: Final = 10
MAPPED_POOLS: Final = 240
LATEST_POOLS: Final = 5
_LATEST_CHANGES: Final = 100
_SHARED_MIN_S: Final = 0.25
_CPU_SHARE_MAX: Final = 0.02

_OWN: Final = Path(__file__).parent / "static"
_CONSOLE: Final = files("actorkit.console") / "static"
FILES: Final = {
    "/": ((_OWN / "index.html").read_bytes(), "text/html"),
    "/page/page.js": ((_OWN / "page.js").read_bytes(), "text/javascript"),
    "/page/nodes.js": ((_OWN / "nodes.js").read_bytes(), "text/javascript"),
    "/page/page.css": ((_OWN / "page.css").read_bytes(), "text/css"),
    "/page/console.css": ((_CONSOLE / "console.css").read_bytes(), "text/css"),
    "/page/logo.svg": ((_CONSOLE / "logo.svg").read_bytes(), "image/svg+xml"),
}
"""The body and media type of each path. They hold no data, so they need no token."""


async def serve_file(request: web.Request) -> web.Response:
    body, media_type = FILES[request.path]
    headers = {
        "Content-Security-Policy": content_security_policy(request),
        "X-Content-Type-Options": "nosniff",
        "Cache-Control": "no-cache",
    }
    return web.Response(body=body, content_type=media_type, charset="utf-8", headers=headers)


class _Shared:
    """JSON that all viewers get. The more it costs to compute, the longer it is kept."""

    def __init__(self, compute: Callable[[], object]) -> None:
        self._compute = compute
        self._json = msgspec.Raw()
        self._expires_s = -math.inf

    def get(self) -> msgspec.Raw:
        if time.monotonic() >= self._expires_s:
            begun_s = time.thread_time()
            self._json = msgspec.Raw(msgspec.json.encode(self._compute()))
            cost_s = time.thread_time() - begun_s
            self._expires_s = time.monotonic() + max(_SHARED_MIN_S, cost_s / _CPU_SHARE_MAX)
        return self._json


class PageState:
    """Answers ``GET /page/state`` from this node's memory. Only the page may rely on its format."""

    def __init__(self, system: ActorSystem) -> None:
        self._system = system
        self._shared = {
            "nodes": _Shared(self._nodes),
            "totals": _Shared(self._totals),
            "owners": _Shared(self._owners),
            "latest": _Shared(self._latest),
        }

    @property
    def _view(self) -> View[PoolView]:
        return self._system.view(Pool.availability)

    async def serve(self, request: web.Request) -> web.Response:
        """Return the shared parts, and one page of the pools whose ids start with ``prefix``."""
        prefix = request.query.get("prefix", "")
        pools = self._view.select(pool_id=between(prefix, prefix + "\U0010ffff"))
        page = pools.page("pool_id", limit=ROWS, cursor=request.query.get("cursor") or None)
        state = {
            "node": self._system.node.name,
            "age_s": self._system.read_model_age_s,  # infinity becomes null
            "incomplete": self._view.incomplete,
            "pools": [{"pool": entry.value, "owner": self._owner(id)} for id, entry in page.entries.items()],
            "matching": pools.count(),
            "next": page.next,
            **{name: part.get() for name, part in self._shared.items()},
        }
        headers = {"Cache-Control": "no-store"}
        return web.Response(body=msgspec.json.encode(state), content_type="application/json", headers=headers)

    def _owner(self, pool_id: str) -> str | None:
        owner = self._system.owner_of(Pool, pool_id)
        return None if owner is None else owner.name

    def _nodes(self) -> object:
        members = self._system.members
        return [
            {
                "name": shown.name,
                "status": shown.status,
                "http": shown.http,
                "operations": shown.operations,
                "served_by": node_token(member.node),
                "pass": page_pass(shown.incarnation),
            }
            for member, shown in zip(members, members_of(members).members, strict=True)
            if not member.client
        ]

    def _totals(self) -> object:
        pools = self._view.select()
        return {
            "pools": pools.count(),
            "capacity": pools.sum("capacity"),
            "remaining": pools.sum("remaining"),
            "events": pools.sum("version"),
            "time_s": time.time(),
        }

    def _owners(self) -> object:
        return [self._owner(id) for id in self._view.select().page(limit=MAPPED_POOLS).entries]

    def _latest(self) -> object:
        """Return the pools that have changed last, newest first. No subscription outlives the call."""
        with closing(self._view.changes()) as now:
            start = max(0, (now.position or 0) - _LATEST_CHANGES)
        with closing(self._view.changes(after=start)) as recent:
            changes = recent.ready(_LATEST_CHANGES)[-LATEST_POOLS:]
        return [change.entry.value for change in reversed(changes) if change.entry is not None]
