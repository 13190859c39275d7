"""The part of the capacity service that a replay talks to, in memory, with faults on demand."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from aiohttp import web

Handler = Callable[[dict[str, Any]], dict[str, Any]]
Fault = Callable[[int, str], str | None]
"""Of a request's number and path: "refuse" (503), "unknown" (504 after acting), "cut" (no answer, after acting)."""
Lie = Callable[[str, dict[str, Any]], dict[str, Any]]
"""Of a request's path and the right answer: the members to replace in it."""


class Problem(Exception):
    def __init__(self, status: int, name: str, retryable: bool = False, **details: Any) -> None:
        self.status = status
        self.body = {"type": f"https://example.org/problems/{name}", "detail": name, "retryable": retryable, **details}


class Pool:
    def __init__(self, capacities: dict[str, int]) -> None:
        self.capacities = capacities
        self.free = dict(capacities)
        self.stays: dict[str, list[str]] = {}
        self.version = 1

    def add(self, slots: list[str], units: int) -> dict[str, Any]:
        self.version += 1
        for slot in slots:
            self.free[slot] += units
        return {"remaining": max(0, min(self.free[slot] for slot in slots)), "version": self.version}


class FakeService:
    def __init__(
        self, *, fault: Fault = lambda number, path: None, oversells_by: int = 0, lie: Lie = lambda path, answer: {}
    ) -> None:
        self.pools: dict[str, Pool] = {}
        self.availability_asked = asyncio.Event()
        self.not_shown: set[str] = set()
        """Pools of which the read model shows nothing."""
        self.requests = 0
        self.acted = 0
        self._answers: dict[tuple[str, str, str], tuple[int, dict[str, Any]]] = {}
        self._fault = fault
        self._lie = lie
        self._oversells_by = oversells_by

    def app(self) -> web.Application:
        app = web.Application()
        app.router.add_post("/rpc/pools", self._keyed(self._create))
        app.router.add_post("/rpc/reserve", self._keyed(self._reserve))
        app.router.add_post("/rpc/release", self._keyed(self._release))
        app.router.add_get("/rpc/pools/{pool_id}", self._get)
        app.router.add_post("/rpc/availability", self._availability)
        return app

    def _keyed(self, act: Handler) -> Callable[[web.Request], Awaitable[web.StreamResponse]]:
        async def handle(request: web.Request) -> web.StreamResponse:
            self.requests += 1
            fault = self._fault(self.requests, request.path)
            if fault == "refuse":
                return _answer(503, Problem(503, "unavailable", retryable=True).body)
            body = await request.json()
            pool_id = body.get("pool_id") or body["reservation_id"].partition("~")[0]
            place = (request.path, pool_id, request.headers["Idempotency-Key"])
            if place not in self._answers:
                self.acted += 1
                try:
                    self._answers[place] = (200, act(body))
                except Problem as problem:
                    self._answers[place] = (problem.status, problem.body)
            if fault == "unknown":
                return _answer(504, Problem(504, "outcome-unknown", retryable=True).body)
            if fault == "cut":
                assert request.transport is not None
                request.transport.close()
            status, answer = self._answers[place]
            return _answer(status, answer | self._lie(request.path, answer))

        return handle

    def _create(self, body: dict[str, Any]) -> dict[str, Any]:
        self.pools.setdefault(body["pool_id"], Pool(body["slots"]))
        return self._figures(body["pool_id"])

    def _reserve(self, body: dict[str, Any]) -> dict[str, Any]:
        pool = self.pools[body["pool_id"]]
        for slot in body["slots"]:
            if pool.free[slot] + self._oversells_by < 1:
                raise Problem(409, "insufficient-capacity", remaining=0, slot=slot, version=pool.version)
        pool.stays[body["reservation_id"]] = body["slots"]
        full_id = f"{body['pool_id']}~{body['reservation_id']}"
        return {"reservation_id": full_id, "slots": body["slots"], **pool.add(body["slots"], -1)}

    def _release(self, body: dict[str, Any]) -> dict[str, Any]:
        pool_id, _, part = body["reservation_id"].partition("~")
        pool = self.pools[pool_id]
        return {"released": 1, **pool.add(pool.stays.pop(part), 1)}

    def _figures(self, pool_id: str) -> dict[str, Any]:
        pool = self.pools[pool_id]
        return {
            "pool_id": pool_id,
            "capacity": sum(pool.capacities.values()),
            "remaining": sum(pool.free.values()),
            "version": pool.version,
            "slots": {slot: {"capacity": pool.capacities[slot], "remaining": free} for slot, free in pool.free.items()},
        }

    async def _availability(self, request: web.Request) -> web.StreamResponse:
        wanted = (await request.json())["pool_ids"]
        self.availability_asked.set()
        pools = [self._figures(pool) for pool in wanted if pool not in self.not_shown]
        shown = [pool | self._lie(request.path, pool) for pool in pools]
        return _answer(200, {"pools": shown, "as_of": {"oldest_source_ms": 0}})

    async def _get(self, request: web.Request) -> web.Response:
        return _answer(200, self._figures(request.match_info["pool_id"]))


def _answer(status: int, body: dict[str, Any]) -> web.Response:
    return web.json_response(body, status=status)
