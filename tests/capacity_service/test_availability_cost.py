"""A search reads few pools, or lets other requests run meanwhile."""

import asyncio
from datetime import UTC, datetime, timedelta
from unittest import mock

import pytest

from actorkit.readmodel.reading.index import _KeysInRange
from examples.capacity_service import views
from examples.capacity_service.domain import PoolChange
from examples.capacity_service.entity import Pool
from examples.capacity_service.views import Filter

pytestmark = pytest.mark.thorough


def hour(number):
    return datetime(2026, 1, 1, tzinfo=UTC) + timedelta(hours=number)


async def test_a_first_page_checks_few_pools_whose_ids_are_in_the_order_of_time(actor_system):
    system = await actor_system(Pool)
    changes = {f"{n:03}": PoolChange(capacity=1, starts_at=hour(n), ends_at=hour(n + 1)) for n in range(600)}
    await asyncio.gather(*[system.get(Pool, id).change(change) for id, change in changes.items()])
    for wanted, first_ids in [
        (Filter(ends_after=hour(300)), ["300", "301"]),
        (Filter(ends_after=hour(500)), ["500", "501"]),
        (Filter(ends_after=hour(300), starts_before=hour(400)), ["300", "301"]),
    ]:
        with mock.patch.object(_KeysInRange, "has", autospec=True, side_effect=_KeysInRange.has) as checks:
            page = wanted.select(system.view(Pool.availability)).page(limit=2)
        assert list(page.entries) == first_ids
        assert 0 < checks.call_count < 30


@pytest.mark.parametrize("full_night", [0, 150, 364])
async def test_a_search_for_a_long_stay_checks_few_slots_for_each_page(actor_system, full_night):
    system = await actor_system(Pool)
    year = tuple(f"n{night}" for night in range(365))
    free = dict.fromkeys(year, 1)
    for number in range(100):
        slots = free if number % 30 == 29 else free | {year[full_night]: 0}
        await system.get(Pool, f"{number:02}").change(PoolChange(slots=slots))
    wanted = Filter(slots=year, min_remaining=1)
    found = []
    cursor = None
    while cursor or not found:
        with mock.patch.object(views, "find", side_effect=views.find) as checks:
            pools, cursor = await wanted.page_with_slots(system.view(Pool.availability), 2, cursor)
        assert checks.call_count < 15_000
        found += [pool.pool_id for pool in pools]
    assert found == ["29", "59", "89"]
