"""The replay with holds: its stream, the command, and the faults of a service that it must notice."""

import asyncio
from datetime import date

import msgspec
import pytest
from click.testing import CliRunner

from examples.capacity_service.replay import command as replay_module
from examples.capacity_service.replay.bookings import Command, command_stream, with_holds
from examples.capacity_service.replay.client import Response, ServiceClient
from examples.capacity_service.replay.driver import Driver
from examples.capacity_service.replay.history import Histories
from examples.capacity_service.replay.holds import is_confirmed, wait_for_expiry
from tests.capacity_service.service import serving, settings
from tests.processes.nodes import processes
from tests.replay.real_bookings import real_bookings
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


def arrivals():
    return [each for each in real_bookings() if each.arrival == date(2016, 8, 1)]


def test_a_booking_that_is_cancelled_during_its_checkout_is_confirmed_first():
    stream = with_holds([Command(1, 1, "reserve", "a", ("fri",)), Command(2, 1, "release", "a", ("fri",))], abandoned=0)
    assert [command.op for command in stream] == ["reserve", "confirm", "release"]


def test_an_abandoned_booking_is_neither_confirmed_nor_released():
    stream = with_holds(command_stream(arrivals()), abandoned=0.3)
    abandoned = {command.booking for command in stream if command.op == "expire"}
    assert 0.2 < len(abandoned) / len(arrivals()) < 0.4
    assert {command.op for command in stream if command.booking in abandoned} == {"reserve", "expire"}


@pytest.mark.heavy_cases("atomic")
@pytest.mark.parametrize("options", [[], ["--atomic"]], ids=["slots", "atomic"])
async def test_real_bookings_are_confirmed_or_expire_and_a_second_run_agrees(options, tmp_path, monkeypatch):
    monkeypatch.setattr(replay_module, "parse_bookings", lambda lines: arrivals())
    report = tmp_path / "report"
    runs = []
    async with serving(settings(tmp_path)) as service:
        arguments = ["--url", service.base, "--holds", "--limit=40", "--branches=1", "--reads=1"]
        arguments += [f"--report={report}", *options]
        for _ in range(2):
            result = await asyncio.to_thread(CliRunner().invoke, replay_module.replay, arguments)
            assert result.exit_code == 0, result.output
            lines = [msgspec.json.decode(line) for line in report.read_bytes().splitlines()]
            runs.append({(line["booking"], line["outcome"]) for line in lines})
    assert runs[0] == runs[1]
    outcomes = {outcome for _, outcome in runs[0]}
    assert outcomes == {"reserved", "insufficient-capacity", "confirmed", "reservation-expired", "released"}


@pytest.mark.long
@pytest.mark.timeout(500)
async def test_a_replay_with_holds_is_exact_when_one_of_three_nodes_is_killed(tmp_path):
    report = tmp_path / "report"
    report.touch()
    async with processes(tmp_path, ["n1", "n2", "n3"]) as nodes:
        await nodes.start_all()
        urls = ",".join(node.url for node in nodes.all)
        arguments = ["--url", urls, "--holds", "--limit=3000", f"--report={report}"]
        replay = asyncio.create_task(asyncio.to_thread(CliRunner().invoke, replay_module.replay, arguments))
        await until(lambda: report.stat().st_size > 300_000, within_s=120)
        assert not replay.done()
        await nodes[0].kill()
        result = await replay
    assert result.exit_code == 0, result.output
    assert b"reservation-expired" in report.read_bytes()


def test_only_holds_can_be_abandoned(monkeypatch):
    monkeypatch.setattr(replay_module, "parse_bookings", lambda lines: pytest.fail("The replay has started."))
    result = CliRunner().invoke(replay_module.replay, ["--abandon-percent=5"])
    assert result.exit_code == 2
    assert "--holds" in result.output


async def test_a_hold_that_does_not_expire_ends_the_replay(tmp_path):
    async with serving(settings(tmp_path)) as service, ServiceClient([service.base], connections=1, patience_s=0) as c:
        await service.pool("a")
        await service.reserve("a", reservation_id="b1", hold_s=600)
        with pytest.raises(RuntimeError, match="a~b1"):
            await wait_for_expiry(c, "a~b1", "a")


@pytest.mark.parametrize(("abandoned", "status"), [(1, 200), (0, 409)], ids=["accepts-late", "expires-early"])
async def test_the_driver_notices_a_wrong_answer_to_a_confirmation(abandoned, status, tmp_path):
    class Faulty(ServiceClient):
        async def post(self, path, body, **options):
            if path != "/rpc/confirm":
                return await super().post(path, body, **options)
            answer = {"reservation_id": "a~b1", "held": 1, "status": "held", "type": "reservation-expired"}
            return Response(status, msgspec.json.encode(answer), 1, 0, 0)

    stream = with_holds([Command(1, 1, "reserve", "a", ("fri",))], abandoned=abandoned)
    async with serving(settings(tmp_path)) as service, Faulty([service.base], connections=1, patience_s=60) as client:
        driver = Driver(client, stream, Histories({"a": {"fri": 1}}), concurrency=1)
        await driver.create_pools(key="create")
        await driver.drive()
    [difference] = driver.figures.differences
    assert f"got {status}" in difference


def test_a_confirmation_that_keeps_its_expiry_does_not_count():
    body = b'{"reservation_id": "a~b1", "held": 1, "status": "held", "expires_at": "2030-01-01T00:00:00Z"}'
    assert not is_confirmed(Response(200, body, 1, 0, 0), ["a~b1"], atomic=False)
