"""The SQL peer with group commit: when its reservations share a commit, and when they cannot."""

import asyncio
import random

import asyncpg
import pytest

from bench.compare.programs.group_commit_service import WAITING_MAX, start
from bench.compare.programs.sql_service import NewPool, Reservation

pytestmark = [pytest.mark.slow, pytest.mark.heavy]


async def create(service, **capacities):
    for pool_id, capacity in capacities.items():
        await service.create(None, NewPool(pool_id, capacity))


async def together(service, *wanted):
    """The outcomes of requests that arrive at once. Each is a pool, a quantity and a key."""
    return await asyncio.gather(*(service.reserve_one(Reservation(pool, units), key) for pool, units, key in wanted))


async def query(database, statement):
    connection = await asyncpg.connect(database)
    try:
        return await connection.fetchval(statement)
    finally:
        await connection.close()


async def commits(database):
    """The number of transactions that have stored a reservation."""
    return await query(database, "SELECT count(DISTINCT xmin::text) FROM reservation")


async def test_reservations_share_one_commit_even_in_a_hot_pool(database):
    async with start(database) as service:
        await create(service, hot=10, other=10)
        outcomes = await together(service, ("hot", 1, "a"), ("other", 5, "a"), ("hot", 2, None), ("hot", 7, None))
    assert [each.body["remaining"] for each in outcomes] == [9, 5, 7, 0]
    assert [each.body["version"] for each in outcomes] == [2, 2, 3, 4]
    assert await commits(database) == 1


async def test_a_pool_that_cannot_grant_all_its_reservations_commits_them_one_by_one(database):
    async with start(database) as service:
        await create(service, scarce=3, ample=10)
        outcomes = await together(service, *[("scarce", 1, None), ("ample", 1, None)] * 4)
    assert sorted(each.status for each in outcomes[::2]) == [200, 200, 200, 409]
    assert [each.status for each in outcomes[1::2]] == [200] * 4
    assert await commits(database) == 3 + 1


async def test_one_repeated_key_costs_every_other_reservation_a_commit_of_its_own(database):
    async with start(database) as service:
        await create(service, p=10, other=10)
        (first,) = await together(service, ("p", 1, "key"))
        repeated, *others = await together(service, ("p", 1, "key"), *[("other", 1, None)] * 5)
    assert repeated == first
    assert sorted(each.body["remaining"] for each in others) == [5, 6, 7, 8, 9]
    assert await commits(database) == 1 + 5


async def test_a_rejected_key_is_forgotten_so_a_late_copy_succeeds(database):
    async with start(database) as service:
        await create(service, p=0)
        (first,) = await together(service, ("p", 1, "key"))
        await query(database, "UPDATE pool SET capacity = 1")
        (late,) = await together(service, ("p", 1, "key"))
    assert first.status == 409
    assert late.status == 200


async def test_a_full_queue_rejects_further_reservations(database):
    async with start(database) as service:
        await create(service, p=10**6)
        outcomes = await together(service, *[("p", 1, None)] * (WAITING_MAX + 1))
    assert [each.status for each in outcomes] == [200] * WAITING_MAX + [429]


async def test_two_services_on_the_same_pools_share_commits_and_sell_each_unit_once(database):
    pools = [f"p{number}" for number in range(20)]
    rng = random.Random(1)

    async def sell(service):
        outcomes = []
        for _ in range(12):
            outcomes += await together(service, *((pool, 1, None) for pool in rng.sample(pools, len(pools))))
        return [(each.body["pool_id"], each.body["remaining"]) for each in outcomes if each.status == 200]

    async with start(database) as one, start(database) as other:
        await create(one, **dict.fromkeys(pools, 20))
        first, second = await asyncio.gather(sell(one), sell(other))
    assert sorted(first + second) == sorted((pool, remaining) for pool in pools for remaining in range(20))
    assert await commits(database) == 20, "a deadlock would have split a commit"
