"""The driver against a service in memory: order, faults, and that it finds a service's mistakes."""

import asyncio
import io
import re
import socket
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from datetime import date, timedelta
from itertools import combinations, islice
from typing import Any

import msgspec
import pytest
from aiohttp import web
from click.testing import CliRunner

from actorkit import RetryBudget
from examples.capacity_service.replay import client as replay_client
from examples.capacity_service.replay import command as replay_module
from examples.capacity_service.replay import driver as replay_driver
from examples.capacity_service.replay.bookings import (
    Booking,
    CapacityRule,
    Command,
    capacities_of,
    command_stream,
    parse_bookings,
)
from examples.capacity_service.replay.client import GaveUp, ServiceClient
from examples.capacity_service.replay.command import replay
from examples.capacity_service.replay.driver import Driver, Figures
from examples.capacity_service.replay.history import Histories
from examples.capacity_service.replay.reads import Reads
from tests.replay.fake_service import FakeService

pytestmark = pytest.mark.thorough

ARRIVAL = date(2016, 5, 10)


def some_bookings() -> tuple[list[Command], Histories]:
    """300 stays in two hotels that sell 0.7 of their demand; every third is cancelled."""
    bookings = [
        Booking(
            number,
            "city",
            ARRIVAL + timedelta(days=number % 10),
            number % 30,
            number % 4,
            ARRIVAL + timedelta(days=number % 10 - number % 30 // 2) if number % 3 == 0 else None,
        )
        for number in range(1, 301)
    ]
    stream = command_stream(bookings, branches=2)
    return stream, Histories(capacities_of(stream, CapacityRule.parse("0.7")))


@pytest.fixture
def short_file(monkeypatch: pytest.MonkeyPatch) -> None:
    """The command reads only the first bookings of its file. All of them take over a second."""
    monkeypatch.setattr(replay_module, "parse_bookings", lambda lines: parse_bookings(islice(lines, 1_000)))


@asynccontextmanager
async def serving(service: FakeService) -> AsyncIterator[str]:
    runner = web.AppRunner(service.app())
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0)
    await site.start()
    try:
        yield f"http://127.0.0.1:{runner.addresses[0][1]}"
    finally:
        await runner.cleanup()


async def replayed(service: FakeService, report: io.BytesIO | None = None) -> tuple[Driver, ServiceClient]:
    stream, histories = some_bookings()
    async with serving(service) as url, ServiceClient([url], connections=16, patience_s=20) as client:
        figures = Figures()
        reads = Reads(client, [url], histories, per_command=1, differs=figures.differs)
        driver = Driver(client, stream, histories, concurrency=16, report=report, reads=reads, figures=figures)
        await driver.create_pools(key="create")
        await driver.drive()
        await driver.compare_pools()
        assert await driver.compare_availability(url)
    return driver, client


@pytest.fixture
def gone() -> Iterator[str]:
    """The URL of a port that refuses connections, and that no other process can take."""
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{held.getsockname()[1]}"


@pytest.fixture(autouse=True)
def _no_waiting(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replay_client, "BACKOFF_MIN_S", 0.001)
    monkeypatch.setattr(replay_client, "BACKOFF_MAX_S", 0.002)
    monkeypatch.setattr(replay_driver, "READ_MODEL_MAX_S", 0.2)
    monkeypatch.setattr(replay_driver, "AVAILABILITY_RETRY_S", 0.001)


async def test_a_right_service_shows_no_difference() -> None:
    stream, _ = some_bookings()
    report = io.BytesIO()
    driver, client = await replayed(FakeService(), report)
    figures = driver.figures
    assert figures.differences == []
    assert figures.done == len(stream)
    assert figures.rejected > 0
    assert figures.not_sent == len(stream) - figures.sent > 0
    assert client.retries == 0
    lines = [msgspec.json.decode(line) for line in report.getvalue().splitlines()]
    assert len(lines) == figures.sent
    assert all(line["start"] <= line["end"] and line["attempts"] == 1 for line in lines)
    reserved = {line["reservation_id"] for line in lines if line["outcome"] == "reserved"}
    assert {line["reservation_id"] for line in lines if line["outcome"] == "released"} < reserved


async def test_stays_race_for_a_night_and_only_the_steps_of_one_booking_wait_for_each_other() -> None:
    report = io.BytesIO()
    await replayed(FakeService(), report)
    lines = [msgspec.json.decode(line) for line in report.getvalue().splitlines()]
    racing = [
        (one, other)
        for one, other in combinations(lines, 2)
        if one["start"] < other["end"] and other["start"] < one["end"]
    ]
    assert all(one["booking"] != other["booking"] for one, other in racing)
    assert any(one["pool_id"] == other["pool_id"] and one["slots"] == other["slots"] for one, other in racing)
    assert max(sum(other["start"] <= one["start"] < other["end"] for other in lines) for one in lines) == 16


async def test_refusals_unknown_outcomes_and_cut_connections_are_retried_and_act_once() -> None:
    faults = {0: "refuse", 3: "unknown", 5: "cut"}
    service = FakeService(fault=lambda number, path: faults.get(number % 7))
    driver, client = await replayed(service)
    assert driver.figures.differences == []
    assert client.retries > 50
    assert service.acted == driver.figures.sent + 2, "two pools were created, and every command acted once"


async def test_a_service_that_oversells_is_found_out() -> None:
    driver, _ = await replayed(FakeService(oversells_by=1))
    assert "oversold by 1" in driver.figures.differences[0]


@pytest.mark.parametrize(
    ("path", "member", "wrong", "cause"),
    [
        ("/rpc/reserve", "slots", {"remaining": 999}, "the earlier answers leave"),
        ("/rpc/reserve", "slots", {"slots": ["2016-01-01"]}, "other nights"),
        ("/rpc/reserve", "slots", {"version": "x"}, "$.version"),
        ("/rpc/reserve", "slot", {"slot": "2016-01-01"}, "no night of the stay"),
        ("/rpc/reserve", "slot", {"version": 1}, "was sent after version"),
        ("/rpc/reserve", "slot", {"type": "pool-closed"}, "only a full night"),
        ("/rpc/release", "released", {"released": 0}, "has one room"),
        ("/rpc/release", "released", {"remaining": 999}, "the earlier answers leave"),
        ("/rpc/availability", "slots", {"remaining": 999}, "a view shows 999"),
    ],
)
async def test_a_single_wrong_answer_is_found_out(path: str, member: str, wrong: dict[str, Any], cause: str) -> None:
    lies = [wrong]

    def lie(asked: str, answer: dict[str, Any]) -> dict[str, Any]:
        if lies and asked == path and member in answer and answer["version"] > 30:
            return lies.pop()
        return {}

    driver, _ = await replayed(FakeService(lie=lie))
    assert cause in driver.figures.differences[0]


@pytest.mark.parametrize(("units", "cause"), [(1, "remaining of 2016-05-12"), (0, "version")])
async def test_a_write_that_no_answer_has_reported_is_found_out(units: int, cause: str) -> None:
    stream, histories = some_bookings()
    service = FakeService()
    async with serving(service) as url, ServiceClient([url], connections=4, patience_s=5) as client:
        driver = Driver(client, stream, histories, concurrency=4)
        await driver.create_pools(key="create")
        await driver.drive()
        service.pools["city-2"].add(["2016-05-12"], units)
        await driver.compare_pools()
    [difference] = driver.figures.differences
    assert difference.startswith("pool city-2:")
    assert cause in difference


async def test_a_read_model_that_lags_is_waited_for_and_one_that_lacks_a_pool_is_found_out() -> None:
    stream, histories = some_bookings()
    service = FakeService()
    async with serving(service) as url, ServiceClient([url], connections=4, patience_s=5) as client:
        driver = Driver(client, stream, histories, concurrency=4)
        await driver.create_pools(key="create")
        await driver.drive()
        await driver.compare_pools()
        late, never = service.pools
        service.not_shown = {late, never}
        comparing = asyncio.create_task(driver.compare_availability(url))
        await service.availability_asked.wait()
        service.not_shown = {never}
        assert await comparing
    [difference] = driver.figures.differences
    assert difference.startswith(f"pool {never}: availability at {url} shows nothing")


async def test_a_node_that_has_gone_is_not_asked_what_is_available(gone: str) -> None:
    stream, histories = some_bookings()
    async with ServiceClient([gone], connections=1, patience_s=5) as client:
        driver = Driver(client, stream, histories, concurrency=1)
        assert not await driver.compare_availability(gone)
    assert driver.figures.differences == []


@pytest.mark.slow
@pytest.mark.usefixtures("short_file")
async def test_the_command_asks_every_node_that_it_is_given() -> None:
    one, other = FakeService(), FakeService()
    # Two nodes of one service.
    other.pools = one.pools
    other._answers = one._answers
    async with serving(one) as first, serving(other) as second:
        arguments = ["--url", f"{first}, {second}/", "--url", first, "--limit", "100"]
        result = await asyncio.to_thread(CliRunner().invoke, replay, arguments)
    assert result.exit_code == 0, result.output
    assert "0 differences: all answers" in result.output.replace("\n", " ")
    assert one.availability_asked.is_set()
    assert other.availability_asked.is_set()
    assert min(one.requests, other.requests) > 20


@pytest.mark.slow
async def test_the_command_ends_with_1_on_a_difference() -> None:
    async with serving(FakeService(oversells_by=1)) as url:
        arguments = ["--url", url, "--limit", "200", "--capacity", "1"]
        result = await asyncio.to_thread(CliRunner().invoke, replay, arguments)
    assert result.exit_code == 1
    assert "differences from the recomputed" in result.output


async def test_a_retry_goes_to_the_other_of_two_nodes() -> None:
    async with (
        serving(FakeService(fault=lambda number, path: "refuse")) as down,
        serving(FakeService()) as up,
        ServiceClient([down, up], connections=1, patience_s=20) as client,
    ):
        answers = [await client.post("/rpc/pools", {"pool_id": "p", "slots": {}}, key="k") for _ in range(2)]
    assert [(answer.status, answer.attempts) for answer in answers] == [(200, 2), (200, 1)]


async def test_without_budget_a_retry_takes_the_longest_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replay_client, "BACKOFF_MAX_S", 60)
    monkeypatch.setattr(replay_client, "RetryBudget", lambda: RetryBudget(share=1, tokens_max=1))
    faults = iter(["refuse", None, "refuse", "refuse"])
    async with (
        serving(FakeService(fault=lambda number, path: next(faults))) as url,
        ServiceClient([url], connections=1, patience_s=30) as client,
    ):
        assert (await client.post("/rpc/pools", {"pool_id": "p", "slots": {}}, key="a")).ok
        # The answer has earned one retry. The pause before a second one would exceed the patience.
        with pytest.raises(GaveUp):
            await client.post("/rpc/pools", {"pool_id": "q", "slots": {}}, key="b")
    assert list(faults) == []


async def test_patience_ends(gone: str) -> None:
    async with ServiceClient([gone], connections=1, patience_s=0.01) as client:
        with pytest.raises(GaveUp, match=r"0\.01 s"):
            await client.get("/rpc/pools/p")


@pytest.mark.slow
@pytest.mark.usefixtures("short_file")
def test_the_command_says_in_one_line_that_nobody_answers(gone: str) -> None:
    result = CliRunner().invoke(replay, ["--url", gone, "--limit", "1", "--patience", "1"])
    assert result.exit_code == 1
    assert re.search("POST /rpc/pools: .* 1 s", result.output.splitlines()[-1])


@pytest.mark.parametrize(
    "arguments",
    [
        ["--speed", "fast"],
        ["--speed", "0"],
        ["--speed", "nan"],
        ["--patience", "nan"],
        ["--capacity", "much"],
        ["--url", "127.0.0.1:8080"],
        ["--url", ","],
    ],
)
def test_a_wrong_option_is_explained(arguments: list[str]) -> None:
    result = CliRunner().invoke(replay, arguments)
    assert result.exit_code == 2
    assert "expected" in result.output
