"""Journals of the service: what an earlier program wrote, this one reads, and makes the same pools of."""

import json
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from examples.capacity_service.domain import (
    Confirmed,
    Expired,
    Held,
    PoolChanged,
    PoolClosed,
    PoolCreated,
    PoolCreatedWithSlots,
    PoolOpened,
    Released,
    Reserved,
    Resized,
)
from examples.capacity_service.entity import Pool

NOON_US = 1_767_268_800_000_000


def test_pools_of_earlier_programs_are_read(golden_events: Callable[..., Any]) -> None:
    history = [
        PoolCreated(8, "north", datetime(2026, 1, 1, tzinfo=UTC), datetime(2026, 2, 1, tzinfo=UTC), {"gpu": "a100"}),
        PoolChanged(capacity=10, region=None, labels={"gpu": "h100"}),
        Reserved("order-7", 3, NOON_US - 86_400_000_000),
        Reserved("~0f", 2, NOON_US - 86_400_000_000),
        Released("order-7", 1, NOON_US, NOON_US - 86_400_000_000),
        Released("~0f", 2, NOON_US + 1, NOON_US - 86_400_000_000),
        Held("paid", 1, datetime(2026, 1, 1, 12, 10, tzinfo=UTC), NOON_US - 86_400_000_000),
        Held("abandoned", 2, datetime(2026, 1, 1, 12, 10, tzinfo=UTC), NOON_US - 86_400_000_000),
        Resized("paid", 2),
        PoolClosed(capacity=9),
        Confirmed("paid"),
        Expired("abandoned", 2, NOON_US + 600_000_000, NOON_US - 86_400_000_000),
        PoolOpened(),
    ]
    golden_events(Pool, "golden/pool.json", history)


def test_pools_with_slots_of_earlier_programs_are_read(golden_events: Callable[..., Any]) -> None:
    history = [
        PoolCreatedWithSlots(capacity=9, slots={"mon": 3, "tue": 3, "wed": 3}, reserved=0),
        Reserved("ann", 2, slots=("mon", "tue")),
        Held("bob", 1, datetime(2026, 1, 1, 12, 10, tzinfo=UTC), slots=("tue", "wed")),
        PoolChanged(capacity=6, slots={"mon": None}, reserved=4),
        Released("ann", 1, NOON_US, slots=("mon", "tue"), units=1),
        Resized("ann", 0, slots=("mon", "wed"), differences={"tue": -1, "wed": 1}, units=0),
        Expired("bob", 1, NOON_US + 600_000_000, slots=("tue", "wed"), units=2),
    ]
    golden_events(Pool, "golden/pool.json", history)


def test_the_golden_pool_of_the_first_release_keeps_its_state(
    golden_events: Callable[..., Any], tmp_path: Path
) -> None:
    tests = Path(__file__).parent.parent
    file = json.loads((tests / "compatibility/programs/pool.json").read_bytes())
    # A reservation has since gained four fields, and a golden file needs an example of each newer event.
    file["histories"][0]["state"]["reads_as"]["reservations"]["a"] += [None, None, [], []]
    file["histories"] += json.loads((tests / "capacity_service/golden/pool.json").read_bytes())["histories"]
    (tmp_path / "pool.json").write_text(json.dumps(file))
    golden_events(Pool, tmp_path / "pool.json", [])
