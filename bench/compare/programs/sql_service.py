"""The capacity service without actorkit: aiohttp, asyncpg, and one SQL statement for each request.

It has the routes that the comparison calls, with the same bodies and the same limits on their values.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from typing import Annotated, Any

import asyncpg
import msgspec
from aiohttp import web
from msgspec import Meta, Raw, Struct

from bench.compare.programs.harness import serve
from bench.compare.programs.one_statement import no_reset

CONNECTIONS_MAX = 64
KEY_MAX_CHARS = 128
TABLES = """
SELECT pg_advisory_xact_lock(1);
CREATE TABLE IF NOT EXISTS pool(
    id text COLLATE "C" PRIMARY KEY, capacity int NOT NULL, reserved int NOT NULL DEFAULT 0,
    version bigint NOT NULL DEFAULT 1, region text COLLATE "C", starts_at timestamptz, ends_at timestamptz,
    labels jsonb NOT NULL
) WITH (fillfactor = 70);
CREATE INDEX IF NOT EXISTS pool_region ON pool(region, id);
CREATE TABLE IF NOT EXISTS reservation(
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, pool text COLLATE "C" NOT NULL, key text COLLATE "C",
    quantity int NOT NULL, remaining int NOT NULL, version bigint NOT NULL, UNIQUE (pool, key)
);
"""
"""No index covers a column that a reservation changes, and pages have room, so updates leave the indexes alone."""
CREATE = """
INSERT INTO pool(id, capacity, region, starts_at, ends_at, labels) VALUES ($1, $2, $3, $4, $5, $6)
ON CONFLICT DO NOTHING
"""
RESERVE = """
WITH taken AS (
    UPDATE pool SET reserved = reserved + $3, version = version + 1 WHERE id = $1 AND capacity - reserved >= $3
    RETURNING capacity - reserved AS remaining, version
)
INSERT INTO reservation(pool, key, quantity, remaining, version) SELECT $1, $2, $3, remaining, version FROM taken
RETURNING id, quantity, remaining, version
"""
EARLIER = "SELECT id, quantity, remaining, version FROM reservation WHERE pool = $1 AND key = $2"
DESCRIBE = "SELECT id AS pool_id, capacity, reserved, capacity - reserved AS remaining, version FROM pool WHERE id = $1"
AVAILABLE = """
SELECT id, capacity, capacity - reserved, version, region, starts_at, ends_at, labels FROM pool
WHERE capacity - reserved >= $1::bigint {} ORDER BY id LIMIT {}
"""
FILTERS = {
    "pool_ids": "id = ANY({})",
    "region": "region = {}",
    "starts_before": "starts_at < {}",
    "ends_after": "ends_at > {}",
    "labels": "labels @> {}",
}

Id = Annotated[str, Meta(pattern=r"^[A-Za-z0-9._:-]{1,128}\Z")]
Text = Annotated[str, Meta(min_length=1, max_length=256)]
Time = Annotated[datetime, Meta(tz=True)]
Labels = Annotated[dict[Id, Text], Meta(max_length=32)]
encode = msgspec.json.Encoder().encode


class NewPool(Struct, forbid_unknown_fields=True):
    pool_id: Id
    capacity: Annotated[int, Meta(ge=0, le=10**9)]
    region: Text | None = None
    starts_at: Time | None = None
    ends_at: Time | None = None
    labels: Labels = {}


class Reservation(Struct, forbid_unknown_fields=True):
    pool_id: Id
    quantity: Annotated[int, Meta(ge=1, le=10**6)] = 1


class Question(Struct, forbid_unknown_fields=True):
    pool_ids: list[Id] | None = None
    region: Text | None = None
    starts_before: Time | None = None
    ends_after: Time | None = None
    labels: Labels | None = None
    min_remaining: Annotated[int, Meta(ge=0, le=2**63 - 1)] = 0
    limit: Annotated[int, Meta(ge=1, le=10_000)] = 1000


class Available(Struct, gc=False):
    pool_id: str
    capacity: int
    remaining: int
    version: int
    region: str | None
    starts_at: datetime | None
    ends_at: datetime | None
    labels: Raw


class Outcome(Struct, gc=False):
    """The answer to one reservation."""

    status: int
    body: dict[str, object]


def granted(pool_id: str, id: int, quantity: int, remaining: int, version: int) -> Outcome:
    body = {"pool_id": pool_id, "quantity": quantity, "remaining": remaining, "version": version}
    return Outcome(200, {"reservation_id": f"{pool_id}~{id}", **body})


def answer(value: object, status: int = 200) -> web.Response:
    return web.Response(body=encode(value), status=status, content_type="application/json")


def with_body(body: type, handler: Callable[..., Awaitable[web.Response]]) -> Callable[..., Awaitable[web.Response]]:
    decode = msgspec.json.Decoder(body).decode

    async def validated(request: web.Request) -> web.Response:
        try:
            value = decode(await request.read())
        except msgspec.DecodeError as error:
            return answer({"detail": str(error)}, 400)
        return await handler(request, value)

    return validated


class Service:
    """The routes, and what ``serve`` needs to describe the program."""

    packages = ("aiohttp", "asyncpg", "msgspec", "uvloop")

    def __init__(self, pool: asyncpg.Pool) -> None:
        self.versions: dict[str, str] = {}
        self.settings: dict[str, object] = {}
        self._pool = pool
        self.in_order = asyncio.Semaphore(CONNECTIONS_MAX)
        """Limits the connections in use. The pool alone lets newcomers overtake the requests that wait."""

    def routes(self) -> list[web.RouteDef]:
        return [
            web.post("/rpc/pools", with_body(NewPool, self.create)),
            web.post("/rpc/reserve", with_body(Reservation, self.reserve)),
            web.post("/rpc/availability", with_body(Question, self.availability)),
            web.get("/rpc/pools/{pool_id}", self.describe),
        ]

    async def _fetch(self, query: str, *arguments: Any) -> list[asyncpg.Record]:
        async with self.in_order:
            return await self._pool.fetch(query, *arguments)

    async def create(self, request: web.Request, body: NewPool) -> web.Response:
        await self._fetch(CREATE, *msgspec.structs.astuple(body))
        return answer(dict((await self._fetch(DESCRIBE, body.pool_id))[0]))

    async def describe(self, request: web.Request) -> web.Response:
        rows = await self._fetch(DESCRIBE, request.match_info["pool_id"])
        return answer(dict(rows[0])) if rows else answer({"detail": "There is no such pool."}, 404)

    async def reserve(self, request: web.Request, body: Reservation) -> web.Response:
        key = request.headers.get("Idempotency-Key")
        if key is not None and not (0 < len(key) <= KEY_MAX_CHARS and key.isascii()):
            return answer({"detail": f"An Idempotency-Key must have 1 to {KEY_MAX_CHARS} ASCII characters."}, 400)
        outcome = await self.reserve_one(body, key)
        return answer(outcome.body, outcome.status)

    async def reserve_one(self, body: Reservation, key: str | None) -> Outcome:
        pool_id = body.pool_id
        try:
            rows = await self._fetch(RESERVE, pool_id, key, body.quantity)
        except asyncpg.UniqueViolationError:
            rows = []
        rows = rows or await self._fetch(EARLIER, pool_id, key)
        if not rows:
            if await self._fetch(DESCRIBE, pool_id):
                return Outcome(409, {"detail": "Too little capacity remains."})
            return Outcome(404, {"detail": "There is no such pool."})
        if rows[0]["quantity"] != body.quantity:
            return Outcome(422, {"detail": "The Idempotency-Key was used for another request."})
        return granted(pool_id, *rows[0])

    async def availability(self, request: web.Request, body: Question) -> web.Response:
        arguments, conditions = [body.min_remaining], ""
        for name, condition in FILTERS.items():
            if (value := getattr(body, name)) is not None:
                arguments.append(value)
                conditions += " AND " + condition.format(f"${len(arguments)}")
        # With the limit as a parameter, PostgreSQL could plan the query anew for every call.
        rows = await self._fetch(AVAILABLE.format(conditions, body.limit + 1), *arguments)
        pools = [Available(*row) for row in rows[: body.limit]]
        as_of = {"time": datetime.now(UTC), "oldest_source_ms": 0}
        return answer({"pools": pools, "truncated": len(rows) > body.limit, "as_of": as_of})


class ServiceControl:
    """The requests on standard input."""

    def __init__(self, service: Service) -> None:
        self._service = service

    async def connections(self, count: int) -> None:
        """Sets the number of database connections. The pool hands out the most recently used one first."""
        self._service.in_order = asyncio.Semaphore(count)


async def pass_json_through(connection: asyncpg.Connection) -> None:
    await connection.set_type_codec(
        "jsonb", schema="pg_catalog", encoder=lambda value: encode(value).decode(), decoder=Raw
    )


@asynccontextmanager
async def connected(database: str) -> AsyncIterator[asyncpg.Pool]:
    sizes = {"min_size": 1, "max_size": CONNECTIONS_MAX, "max_inactive_connection_lifetime": 0}
    async with asyncpg.create_pool(database, init=pass_json_through, reset=no_reset, **sizes) as pool:
        await pool.execute(TABLES)
        yield pool


@asynccontextmanager
async def start(database: str) -> AsyncIterator[Service]:
    async with connected(database) as pool:
        yield Service(pool)


async def listen(service: Service, port: int) -> None:
    app = web.Application()
    app.add_routes(service.routes())
    runner = web.AppRunner(app, access_log=None)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", port, backlog=1024).start()


if __name__ == "__main__":
    serve(start, front_end=listen, control=ServiceControl)
