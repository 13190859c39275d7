"""The SQL service with its own group commit: all waiting reservations share one statement.

The statement adds up the units for each pool, so a hot pool shares commits too. A reservation that it cannot grant
runs alone afterwards, as in ``sql_service.py``. The tables and the reads are the same as there.
"""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from operator import itemgetter
from typing import NamedTuple

import asyncpg

from bench.compare.programs import sql_service
from bench.compare.programs.harness import serve
from bench.compare.programs.one_statement import no_reset
from bench.compare.programs.sql_service import Outcome, Reservation, granted

WRITERS_MAX = 2
WAITING_MAX = 1024
RESERVE_TOGETHER = """
WITH taken AS (
    UPDATE pool SET reserved = reserved + total.units, version = version + total.count
    FROM unnest($1::text[], $2::bigint[], $3::int[]) AS total(pool, units, count)
    WHERE id = total.pool AND capacity - reserved >= total.units
    RETURNING id, capacity - reserved + total.units AS remaining_before, version - total.count AS version_before
)
INSERT INTO reservation(pool, key, quantity, remaining, version)
SELECT pool, key, quantity, remaining_before - units_so_far, version_before + number
FROM unnest($4::text[], $5::text[], $6::int[], $7::bigint[], $8::int[])
    AS item(pool, key, quantity, units_so_far, number)
JOIN taken ON taken.id = item.pool
RETURNING pool, id, quantity, remaining, version
"""
PLANNER = {"plan_cache_mode": "force_generic_plan", "enable_seqscan": "off", "enable_bitmapscan": "off"}
"""The statement is planned once, and finds each pool by its primary key."""


class Waiting(NamedTuple):
    body: Reservation
    key: str | None
    outcome: asyncio.Future[Outcome | None]
    """``None`` if the reservation must run alone."""


def arguments_of(by_pool: dict[str, list[Waiting]]) -> list[tuple[object, ...]]:
    """The arrays of ``RESERVE_TOGETHER``. The pools are sorted, so that all writers lock them in the same order."""
    totals = []
    items = []
    for pool_id, group in sorted(by_pool.items()):
        units = 0
        for number, (body, key, _) in enumerate(group, 1):
            units += body.quantity
            items.append((pool_id, key, body.quantity, units, number))
        totals.append((pool_id, units, len(group)))
    return [*zip(*totals, strict=True), *zip(*items, strict=True)]


class Service(sql_service.Service):
    def __init__(self, pool: asyncpg.Pool, writers: asyncpg.Pool, tasks: asyncio.TaskGroup) -> None:
        super().__init__(pool)
        self._writers = writers
        self._tasks = tasks
        self._waiting: list[Waiting] = []
        self._writing = 0
        self.writing_max = 1

    async def reserve_one(self, body: Reservation, key: str | None) -> Outcome:
        if len(self._waiting) >= WAITING_MAX:
            return Outcome(429, {"detail": "Too many reservations are waiting. Retry later."})
        waiting = Waiting(body, key, asyncio.get_running_loop().create_future())
        self._waiting.append(waiting)
        if self._writing < self.writing_max:
            self._writing += 1
            self._tasks.create_task(self._write())
        return await waiting.outcome or await super().reserve_one(body, key)

    async def _write(self) -> None:
        """An unexpected error ends the program, and with it the measurement."""
        while self._waiting:
            by_pool = defaultdict(list)
            for waiting in self._waiting:
                by_pool[waiting.body.pool_id].append(waiting)
            self._waiting.clear()
            await self._commit(by_pool)
        self._writing -= 1

    async def _commit(self, by_pool: dict[str, list[Waiting]]) -> None:
        try:
            rows = await self._writers.fetch(RESERVE_TOGETHER, *arguments_of(by_pool))
        except asyncpg.UniqueViolationError, asyncpg.DeadlockDetectedError:
            rows = []  # The statement has stored nothing.
        # A pool grants all its reservations or none, and its highest version belongs to the last one.
        for row in sorted(rows, key=itemgetter("version"), reverse=True):
            by_pool[row["pool"]].pop().outcome.set_result(granted(*row))
        for group in by_pool.values():
            for waiting in group:
                waiting.outcome.set_result(None)


class ServiceControl(sql_service.ServiceControl):
    _service: Service

    async def writers(self, count: int) -> None:
        """Sets the number of group commits that can run at once."""
        self._service.writing_max = count


@asynccontextmanager
async def start(database: str) -> AsyncIterator[Service]:
    sizes = {"min_size": 1, "max_size": WRITERS_MAX, "max_inactive_connection_lifetime": 0}
    async with (
        sql_service.connected(database) as pool,
        asyncpg.create_pool(database, reset=no_reset, server_settings=PLANNER, **sizes) as writers,
        asyncio.TaskGroup() as tasks,
    ):
        yield Service(pool, writers, tasks)


if __name__ == "__main__":
    serve(start, front_end=sql_service.listen, control=ServiceControl)
