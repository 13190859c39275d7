"""The server's side of the page at ``/``: its files, and the state that it polls.

The state has a bounded size. The parts that are the same for all viewers are computed once for all of them.
"""

from __future__ import annotations

import asyncio
import math
import time
from functools import cached_property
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
CHANGES_AT_ONCE: Final = 500
SHARED_S: Final = 0.25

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


class _Totals:
    """The sums over all pools, and the pools that have changed last.

    ``Query.sum`` would read every pool each time, and commands would wait meanwhile. This reads only the changes.
    """

    def __init__(self, view: View[PoolView]) -> None:
        self._changes = view.changes(present=True)
        self._counted: dict[str, PoolView] = {}
        """The value of each pool that the sums include."""
        self._latest: list[str] = []
        self.sums = {"pools": 0, "capacity": 0, "remaining": 0, "events": 0}

    async def catch_up(self) -> None:
        is_behind = True
        while is_behind:
            is_loading = self._changes.position is None
            changes = self._changes.ready(CHANGES_AT_ONCE)
            for id, entry in changes:
                if id in self._counted:
                    self._add(self._counted.pop(id), -1)
                if entry is not None:
                    self._counted[id] = entry.value
                    self._add(entry.value, 1)
            if not is_loading:
                newest = [*(id for id, _ in reversed(changes)), *self._latest]
                self._latest = list(dict.fromkeys(newest))[:LATEST_POOLS]
            is_behind = is_loading or len(changes) == CHANGES_AT_ONCE
            await asyncio.sleep(0)

    def latest(self) -> list[PoolView]:
        return [self._counted[id] for id in self._latest if id in self._counted]

    def _add(self, pool: PoolView, sign: int) -> None:
        self.sums["pools"] += sign
        self.sums["capacity"] += sign * pool.capacity
        self.sums["remaining"] += sign * pool.remaining
        self.sums["events"] += sign * pool.version


class PageState:
    """Answers ``GET /page/state`` from this node's memory. Only the page may rely on its format."""

    def __init__(self, system: ActorSystem) -> None:
        self._system = system
        self._shared: dict[str, msgspec.Raw] = {}
        self._shared_until_s = -math.inf
        self._computing = asyncio.Lock()

    @cached_property
    def _view(self) -> View[PoolView]:
        return self._system.view(Pool.availability)

    @cached_property
    def _totals(self) -> _Totals:
        """It is created for the first viewer, so a node without viewers does no work for the page."""
        return _Totals(self._view)

    async def serve(self, request: web.Request) -> web.Response:
        """Return the shared parts, and one page of the pools whose ids start with ``prefix``."""
        async with self._computing:
            if time.monotonic() >= self._shared_until_s:
                await self._compute_shared()
        prefix = request.query.get("prefix", "")
        pools = self._view.select(pool_id=between(prefix, prefix + "\U0010ffff"))
        page = pools.page("pool_id", limit=ROWS, cursor=request.query.get("cursor") or None)
        state = {
            "node": self._system.node.name,
            "age_s": self._system.read_model_age_s,  # infinity becomes null
            "pools": [{"pool": entry.value, "owner": self._owner(id)} for id, entry in page.entries.items()],
            "matching": pools.count(),
            "next": page.next,
            **self._shared,
        }
        headers = {"Cache-Control": "no-store"}
        return web.Response(body=msgspec.json.encode(state), content_type="application/json", headers=headers)

    async def _compute_shared(self) -> None:
        incomplete = self._view.incomplete  # before the totals, so that partial ones never pass for complete
        await self._totals.catch_up()
        parts = {
            "incomplete": incomplete,
            "nodes": self._nodes(),
            "totals": {**self._totals.sums, "time_s": time.time()},
            "latest": self._totals.latest(),
            "owners": [self._owner(id) for id in self._view.select().page(limit=MAPPED_POOLS).entries],
        }
        self._shared = {name: msgspec.Raw(msgspec.json.encode(part)) for name, part in parts.items()}
        self._shared_until_s = time.monotonic() + SHARED_S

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
