"""Whole stays as transactions: the recomputation, the command, and two nodes of which one is killed."""

from __future__ import annotations

import asyncio
import os
from datetime import date
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner

from actorkit import ActorSystem
from examples.capacity_service.checks.invariants import check_all_or_nothing, pools_of
from examples.capacity_service.replay import command as replay_module
from examples.capacity_service.replay.bookings import Booking, Command, PoolsBy, command_stream, recompute, requests_of
from examples.capacity_service.replay.client import Response, ServiceClient
from examples.capacity_service.replay.driver import Driver
from tests.capacity_service.service import serving, settings
from tests.processes.nodes import processes
from tests.replay.real_bookings import real_bookings
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

STAYS = [
    Command(1, 1, "reserve", "b"),
    *(Command(2, 2, "reserve", pool) for pool in "abc"),
    Command(3, 3, "reserve", "a"),
    *(Command(4, 2, "release", pool) for pool in "abc"),
]
ONE_EACH = dict.fromkeys("abc", 1)


def test_one_full_night_rejects_the_stay_and_leaves_its_other_nights_free() -> None:
    result = recompute(STAYS, ONE_EACH, atomic=True)
    assert [outcome.accepted for outcome in result.outcomes] == [True, False, False, False, True, None, None, None]
    assert [figures.reserved for figures in result.pools.values()] == [1, 1, 0]


async def test_the_driver_notices_a_rejection_by_another_night(tmp_path: Path) -> None:
    async with serving(settings(tmp_path)) as service, ServiceClient([service.base], connections=2, patience_s=60) as c:
        driver = Driver(c, STAYS, recompute(STAYS, ONE_EACH, atomic=True), concurrency=2, atomic=True)
        await driver.create_pools(key="create")
        await service.pool("a", 0)
        await driver.drive()
    assert "a rejection by this pool" in driver.figures.differences[0]


async def test_the_command_books_whole_stays_and_names_those_that_are_too_long(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    may = [date(2016, 5, day) for day in range(1, 11)]
    bookings = [
        Booking(1, "city", may[0], 9, 65, None),
        Booking(2, "city", may[4], 9, 64, date(2016, 4, 29)),
        Booking(3, "city", may[2], 5, 3, None),
        Booking(4, "city", may[2], 1, 3, None),
    ]
    monkeypatch.setattr(replay_module, "parse_bookings", lambda lines: bookings)
    report = tmp_path / "report"
    async with serving(settings(tmp_path)) as service:
        arguments = ["--url", service.base, "--atomic", "--capacity", "1", "--report", str(report)]
        result = await asyncio.to_thread(CliRunner().invoke, replay_module.replay, arguments)
    assert result.exit_code == 0, result.output
    assert "booking 1 has 65 nights" in result.output
    lines = [msgspec.json.decode(line) for line in report.read_bytes().splitlines()]
    assert [(line["booking"], line["outcome"]) for line in lines] == (
        [(2, "reserved")] * 64 + [(3, "insufficient-capacity")] * 3 + [(2, "released")] * 64 + [(4, "reserved")] * 3
    )


def test_atomic_does_not_go_with_pools_by_arrival() -> None:
    result = CliRunner().invoke(replay_module.replay, ["--atomic", "--pools", "arrival"])
    assert (result.exit_code, "night" in result.output) == (2, True)


@pytest.mark.slow
@pytest.mark.heavy
@pytest.mark.verifies("P24")
@pytest.mark.skipif(os.name != "posix", reason="platform: needs kill -9")
@pytest.mark.short_lease
async def test_real_stays_that_compete_for_nights_are_whole_when_a_node_is_killed(tmp_path: Path) -> None:
    """Unlike in a replay, overlapping stays are in flight together, and half of them list their nights backwards."""
    week = [
        each._replace(released=None) for each in real_bookings() if date(2016, 8, 1) <= each.arrival <= date(2016, 8, 7)
    ]
    stream = command_stream(week, by=PoolsBy.NIGHT, limit=120)
    stays = {
        f"b{stream[request.start].booking}": [stream[index].pool for index in request][:: 1 if number % 2 else -1]
        for number, request in enumerate(requests_of(stream, atomic=True))
    }
    answers: dict[str, Response] = {}
    async with processes(tmp_path, ["n1", "n2"]) as nodes:
        await nodes.start_all()
        async with ServiceClient([node.url for node in nodes.all], connections=16, patience_s=90) as client:
            for pool in {command.pool for command in stream}:
                assert (await client.post("/rpc/pools", {"pool_id": pool, "capacity": 25}, key="create")).ok
            left = iter(stays.items())

            async def book() -> None:
                for part, nights in left:
                    items = [{"pool_id": night, "reservation_id": part} for night in nights]
                    answers[part] = await client.post("/rpc/reserve-all", {"reservations": items}, key=part)

            async with asyncio.TaskGroup() as group:
                for _ in range(16):
                    group.create_task(book())
                await until(lambda: len(answers) >= 30)
                await nodes[1].kill()
            assert client.retries > 0
        assert await nodes.stop_all() == [0]
        async with ActorSystem(nodes.journal, owns=False) as system:
            logs = [await system.store.read_log(shard, after=0, limit=10_000) for shard in range(nodes.shards)]
    pools, oversold = pools_of(record for log in logs for record in log)
    assert oversold + check_all_or_nothing(stays, pools) == []
    assert {answer.status for answer in answers.values()} == {200, 409}
    granted = {part for pool in pools.values() for part in pool.quantities}
    assert granted == {part for part, answer in answers.items() if answer.ok}
    assert all(pools[f"pool/{each.problem.pool_id}"].reserved == 25 for each in answers.values() if not each.ok)
