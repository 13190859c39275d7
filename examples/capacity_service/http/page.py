"""The server's side of the page at ``/``: its files, and the state that it polls.

The state has a bounded size. The parts that are the same for all viewers are computed once for all of them.
"""

import asyncio
import math
import shlex
import time
from functools import cached_property
from pathlib import Path
from typing import Final

import msgspec
from aiohttp import web
from msgspec import UNSET

from actorkit import ActorSystem
from actorkit.http import served_by
from actorkit.operations import is_local, members_of
from actorkit.readmodel import Changes, View
from examples.capacity_service.answers import PoolEntry, PoolView
from examples.capacity_service.entity import Pool
from examples.capacity_service.http.access import BearerTokens, is_loopback
from examples.capacity_service.http.page_access import content_security_policy, page_pass
from examples.capacity_service.http.page_search import Searches

MAPPED_POOLS: Final = 240
LATEST_POOLS: Final = 5
CHANGES_AT_ONCE: Final = 500
SHARED_S: Final = 0.25
SUMS: Final = {"capacity": "capacity", "remaining": "remaining", "events": "version"}

_STATIC: Final = Path(__file__).parent / "static"
_MEDIA_TYPES: Final = {".js": "text/javascript", ".css": "text/css", ".svg": "image/svg+xml"}
FILES: Final = {
    "/": ((_STATIC / "index.html").read_bytes(), "text/html"),
    **{
        f"/page/{file.name}": (file.read_bytes(), media_type)
        for suffix, media_type in _MEDIA_TYPES.items()
        for file in _STATIC.glob(f"*{suffix}")
    },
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


class PageState:
    """Answers ``GET /page/state`` from this node's memory. Only the page may rely on its format."""

    def __init__(self, system: ActorSystem, tokens: BearerTokens | None, program: str) -> None:
        """``program`` is the command that runs the service in any terminal of this machine."""
        self._program = program
        self._tokens = tokens
        self._system = system
        self._shared: dict[str, msgspec.Raw] = {}
        self._shared_until_s = -math.inf
        self._computing = asyncio.Lock()
        self._latest: list[str] = []

    @cached_property
    def _view(self) -> View[PoolEntry]:
        """The page also shows a view that is still loading, and says that it is incomplete."""
        return self._system.view(Pool.availability).partial()

    @cached_property
    def _changes(self) -> Changes[PoolEntry]:
        """It is created for the first viewer, so a node without viewers does no work for the page."""
        return self._view.changes()

    @cached_property
    def _searches(self) -> Searches:
        return Searches(self._view)

    async def serve(self, request: web.Request) -> web.Response:
        """Return the shared parts, and one page of the pools that match ``search``."""
        async with self._computing:
            if time.monotonic() >= self._shared_until_s:
                await self._compute_shared()
        found = await self._searches.find(request.query.get("search", ""), request.query.get("cursor") or None)
        entries = self._view.items()
        role = None
        if self._tokens is not None:
            role = self._tokens.role(request.headers.get("Authorization", ""))
        state = {
            "node": self._system.node.name,
            "age_s": self._system.read_model_age_s,  # infinity becomes null
            "role": role,
            "pools": [self._row(entries[id].value) for id in found.ids if id in entries],
            "matching": found.matching,
            "next": found.next,
            **self._replay(request, role),
            **self._shared,
        }
        headers = {"Cache-Control": "no-store"}
        return web.Response(body=msgspec.json.encode(state), content_type="application/json", headers=headers)

    def _replay(self, request: web.Request, role: str | None) -> dict[str, str]:
        """Return the parts of the replay's command. Only a viewer who can run it on this machine gets the paths."""
        is_here = not role and is_local(request.host) and is_loopback(request.remote or "")
        parts = {"program": self._program if is_here else "actorkit demo"}
        if self._tokens is not None:
            parts["tokens_file"] = shlex.quote(str(self._tokens.file)) if is_here else "tokens.txt"
        return parts

    async def _compute_shared(self) -> None:
        incomplete = self._view.incomplete  # before the totals, so that partial ones never pass for complete
        pools = self._view.select()
        totals = {"pools": pools.count()}
        for name, field in SUMS.items():
            totals[name] = pools.sum(field)
            await asyncio.sleep(0)  # The first sum of a field reads every pool. Later ones read only the changes.
        time_s = time.time()
        parts = {
            "incomplete": incomplete,
            "nodes": self._nodes(),
            "totals": {**totals, "time_s": time_s},
            "latest": await self._changed_last(),
            "owners": [self._owner(id) for id in pools.page(limit=MAPPED_POOLS).entries],
        }
        self._shared = {name: msgspec.Raw(msgspec.json.encode(part)) for name, part in parts.items()}
        self._shared_until_s = time.monotonic() + SHARED_S

    async def _changed_last(self) -> list[PoolView]:
        is_behind = True
        while is_behind:
            changes = self._changes.ready(CHANGES_AT_ONCE)
            newest = [*(id for id, _ in reversed(changes)), *self._latest]
            self._latest = list(dict.fromkeys(newest))[:LATEST_POOLS]
            is_behind = len(changes) == CHANGES_AT_ONCE
            await asyncio.sleep(0)
        entries = self._view.items()
        return [entries[id].value.answer() for id in self._latest if id in entries]

    def _row(self, pool: PoolEntry) -> object:
        return {"pool": pool.answer(), "owner": self._owner(pool.pool_id), "has_slots": pool.packed_slots is not UNSET}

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
                "served_by": served_by(member.node),
                "pass": page_pass(shown.incarnation),
            }
            for member, shown in zip(members, members_of(members).members, strict=True)
            if not member.client
        ]
