"""The SQL service with ``/rpc/reserve-all``: one call of an SQL function that locks the pools' rows in order."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Annotated

import asyncpg  # type: ignore[import-untyped]
from aiohttp import web
from msgspec import Meta, Struct

from bench.compare.programs import sql_service
from bench.compare.programs.harness import serve
from bench.compare.programs.sql_service import KEY_MAX_CHARS, Reservation, ServiceControl, answer, granted, with_body

FUNCTION = """
SELECT pg_advisory_xact_lock(1);
CREATE OR REPLACE FUNCTION reserve_all(pools text[], quantities int[], request text) RETURNS SETOF reservation
LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off AS $$
DECLARE
    with_room int;
BEGIN
    SELECT count(*) INTO with_room FROM pool
    WHERE id = ANY(pools) AND capacity - reserved >= quantities[array_position(pools, id)];
    IF with_room = cardinality(pools) THEN
        PERFORM FROM pool WHERE id = ANY(pools) AND capacity - reserved >= quantities[array_position(pools, id)]
        ORDER BY id FOR NO KEY UPDATE;
        GET DIAGNOSTICS with_room = ROW_COUNT;
    END IF;
    IF with_room < cardinality(pools) THEN
        RETURN QUERY SELECT * FROM reservation WHERE pool = ANY(pools) AND key = request;
        RETURN;
    END IF;
    RETURN QUERY WITH taken AS (
        UPDATE pool SET reserved = reserved + quantities[array_position(pools, id)], version = version + 1
        WHERE id = ANY(pools) RETURNING id, capacity - reserved AS remaining, version
    )
    INSERT INTO reservation(pool, key, quantity, remaining, version)
    SELECT id, request, quantities[array_position(pools, id)], remaining, version FROM taken RETURNING *;
END $$;
"""
"""The first statement takes no lock, so a sold-out pool costs no wait and no commit.

The statements are planned once, and use the indexes although the tables are small at first.
"""
RESERVE_ALL = "SELECT pool, id, quantity, remaining, version FROM reserve_all($1, $2, $3)"
EARLIER = "SELECT pool, id, quantity, remaining, version FROM reservation WHERE pool = ANY($1) AND key = $2"


class Basket(Struct, forbid_unknown_fields=True):
    reservations: Annotated[list[Reservation], Meta(min_length=1, max_length=64)]


class Service(sql_service.Service):
    """As for single reservations, a key belongs to its pools, and a rejection is not stored."""

    def routes(self) -> list[web.RouteDef]:
        return [*super().routes(), web.post("/rpc/reserve-all", with_body(Basket, self.reserve_all))]

    async def reserve_all(self, request: web.Request, body: Basket) -> web.Response:
        key = request.headers.get("Idempotency-Key")
        if key is not None and not (0 < len(key) <= KEY_MAX_CHARS and key.isascii()):
            return answer({"detail": f"An Idempotency-Key must have 1 to {KEY_MAX_CHARS} ASCII characters."}, 400)
        wanted = {item.pool_id: item.quantity for item in body.reservations}
        if len(wanted) < len(body.reservations):
            return answer({"detail": "Each pool may appear once."}, 400)
        pools = list(wanted)
        try:
            rows = await self._fetch(RESERVE_ALL, pools, list(wanted.values()), key)
        except asyncpg.UniqueViolationError:
            rows = await self._fetch(EARLIER, pools, key)
        if not rows:
            return answer({"detail": "A pool does not exist, or too little of its capacity remains."}, 409)
        if {row["pool"]: row["quantity"] for row in rows} != wanted:
            return answer({"detail": "The Idempotency-Key was used for another request."}, 422)
        bodies = {row["pool"]: granted(*row).body for row in rows}
        return answer({"reservations": [bodies[pool] for pool in wanted]})


@asynccontextmanager
async def start(database: str) -> AsyncIterator[Service]:
    async with sql_service.connected(database) as pool:
        await pool.execute(FUNCTION)
        yield Service(pool)


if __name__ == "__main__":
    serve(start, front_end=sql_service.listen, control=ServiceControl)  # type: ignore[arg-type]
