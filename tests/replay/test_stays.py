"""Whole stays, in slots and as transactions: the command, and two nodes of which one is killed."""

import asyncio
import os
from datetime import date, timedelta
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner

from actorkit import ActorSystem
from examples.capacity_service.checks.invariants import check_all_or_nothing, pools_of
from examples.capacity_service.replay import command as replay_module
from examples.capacity_service.replay.bookings import Booking, command_stream
from examples.capacity_service.replay.client import Response, ServiceClient
from tests.capacity_service.service import serving, settings
from tests.processes.nodes import processes
from tests.replay.real_bookings import real_bookings
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

MAY = [date(2016, 5, day) for day in range(1, 11)]
BOOKINGS = [
    Booking(1, "resort", MAY[0], 9, 69, None),
    Booking(2, "city", MAY[4], 9, 64, date(2016, 4, 29)),
    Booking(3, "city", MAY[2], 5, 3, None),
    Booking(4, "city", MAY[2], 1, 3, None),
]


async def replayed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *options: str) -> tuple[str, list[tuple[int, str]]]:
    """Replay ``BOOKINGS`` one at a time. Return the output, and the booking and outcome of each line of the report."""
    monkeypatch.setattr(replay_module, "parse_bookings", lambda lines: BOOKINGS)
    report = tmp_path / "report"
    async with serving(settings(tmp_path)) as service:
        arguments = ["--url", service.base, "--capacity=1", "--concurrency=1", "--prefix=may-", f"--report={report}"]
        result = await asyncio.to_thread(CliRunner().invoke, replay_module.replay, [*arguments, *options])
        assert all(pool.startswith("may-") for pool in await service.pool_ids())
    assert result.exit_code == 0, result.output
    lines = [msgspec.json.decode(line) for line in report.read_bytes().splitlines()]
    return result.output, [(line["booking"], line["outcome"]) for line in lines]


async def test_each_stay_is_one_command_however_long(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    output, lines = await replayed(tmp_path, monkeypatch, "--branches=1")
    assert "2 pools" in output
    assert lines == [(1, "reserved"), (2, "reserved"), (3, "insufficient-capacity"), (2, "released"), (4, "reserved")]


async def test_with_atomic_each_night_is_a_pool_and_stays_that_are_too_long_are_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    output, lines = await replayed(tmp_path, monkeypatch, "--atomic")
    assert "booking 1 has 69 nights" in output
    assert lines == (
        [(2, "reserved")] * 64 + [(3, "insufficient-capacity")] * 3 + [(2, "released")] * 64 + [(4, "reserved")] * 3
    )


async def test_a_replay_that_was_interrupted_can_be_repeated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The second run gets some answers from the first, with their old versions. The hotel has 400 nights."""
    bookings = [
        Booking(number, "city", MAY[0] + timedelta(days=number * 5), number * 5, 10, None) for number in range(79)
    ]
    monkeypatch.setattr(replay_module, "parse_bookings", lambda lines: bookings)
    post = ServiceClient.post

    async def interrupted(self: ServiceClient, path: str, body: object, *, key: str, pool_id: str = "") -> Response:
        if key == "reserve-40":
            raise RuntimeError("interrupted")
        return await post(self, path, body, key=key, pool_id=pool_id)

    async with serving(settings(tmp_path)) as service:
        arguments = ["--url", service.base, "--capacity=1", "--branches=1", "--concurrency=4"]
        with monkeypatch.context() as patch:
            patch.setattr(ServiceClient, "post", interrupted)
            first = await asyncio.to_thread(CliRunner().invoke, replay_module.replay, arguments)
        assert first.exit_code == 1
        assert (await service.get("/rpc/pools/city")).body["reserved"] > 0
        second = await asyncio.to_thread(CliRunner().invoke, replay_module.replay, arguments)
    assert second.exit_code == 0, second.output


@pytest.mark.slow
@pytest.mark.heavy
@pytest.mark.verifies("P24")
@pytest.mark.skipif(os.name != "posix", reason="platform: needs kill -9")
@pytest.mark.short_lease
async def test_real_stays_that_compete_for_nights_are_whole_when_a_node_is_killed(tmp_path: Path) -> None:
    """Half of the stays list their nights backwards, and the journal must agree with the answers."""
    week = [
        each._replace(released=None) for each in real_bookings() if date(2016, 8, 1) <= each.arrival <= date(2016, 8, 7)
    ]
    stream = command_stream(week, limit=120)
    stays = {
        f"b{command.booking}": [item.pool for item in command.items(atomic=True)][:: 1 if number % 2 else -1]
        for number, command in enumerate(stream)
    }
    answers: dict[str, Response] = {}
    async with processes(tmp_path, ["n1", "n2"]) as nodes:
        await nodes.start_all()
        async with ServiceClient([node.url for node in nodes.all], connections=16, patience_s=90) as client:
            for pool in {night for nights in stays.values() for night in nights}:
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
