"""A sink that has no name, or has lost its position, refuses to start. Correct programs start."""

import asyncio
from datetime import UTC, datetime

import pytest
from click.testing import CliRunner
from structlog.testing import capture_logs

from actorkit import ActorSystem
from actorkit.cli.main import main
from actorkit.errors import ConfigurationError, DeclarationError
from actorkit.projection import AtLeastOnce, Projections, on
from tests.projection.boxes import Box, Other, Put
from tests.projection.kit import cli
from tests.support.waiting import PATIENCE_S, until


class Mails(AtLeastOnce, name="mails"):
    def __init__(self):
        self.sent = []

    @on(Put)
    async def put(self, event: Put) -> None:
        if event.number < 0:
            raise ConnectionError
        self.sent.append(event.number)


class Audit(Mails, name="audit"):
    @on(Put)
    async def put(self, event: Put) -> None:
        self.sent.append(event.number * 10)


@pytest.fixture
def journal(tmp_path):
    return f"sqlite:///{tmp_path}/boxes.db"


@pytest.fixture
def other_url(tmp_path):
    return f"sqlite:///{tmp_path}/other.db"


@pytest.fixture
async def system(journal):
    async with ActorSystem(journal, shards=2) as system:
        yield system


async def run(system, url, sink, *numbers):
    """Runs the sink until it has caught up with these new events, and returns what it has sent."""
    async with Projections(system, url, [sink]) as sinks:
        for number in numbers:
            await system.get(Box, "a").put(number)
        await sinks.caught_up(sink, deadline_s=PATIENCE_S)
    return sink.sent


async def leave_pending(system, url):
    """Delivers 1, and leaves 2 pending. Returns a time between the two."""
    assert await run(system, url, Mails(), 1) == [1]
    between = datetime.now(UTC)
    await system.get(Box, "a").put(2)
    return between


async def test_a_sink_without_its_position_refuses_to_start(system, url, other_url):
    await leave_pending(system, url)
    with pytest.raises(ConfigurationError, match=r"other\.db.*rebuild mails --since"):
        async with Projections(system, other_url, [Audit(), Mails()]):
            pass
    assert await run(system, url, Mails()) == [2]
    assert await run(system, url, Audit(), 3) == [30]


@pytest.mark.long_cases("sqlite")
@pytest.mark.thorough
async def test_a_time_replaces_a_lost_position(system, journal, url, other_url):
    since = (await leave_pending(system, other_url)).isoformat()
    options = "--since", since, "--yes", "--journal", journal
    assert (await cli(url, "rebuild", "mail", *options)).exit_code == 1
    assert (await cli(url, "rebuild", "mails", *options)).exit_code == 0
    assert await run(system, url, Mails(), 3) == [2, 3]


@pytest.mark.thorough
async def test_a_copy_of_the_journal_knows_its_sinks(journal, tmp_path, other_url):
    copy = f"sqlite:///{tmp_path}/copy.db"
    async with ActorSystem(journal, shards=2) as system:
        await leave_pending(system, f"sqlite:///{tmp_path}/sinks.db")
    assert (await asyncio.to_thread(CliRunner().invoke, main, ["journal", "copy", journal, copy])).exit_code == 0
    with pytest.raises(ConfigurationError, match="mails"):
        await run(copy, other_url, Mails())


@pytest.mark.long_cases("postgresql")
@pytest.mark.thorough
async def test_a_sink_needs_a_name_and_continues_under_it_when_its_class_is_renamed(system, url):
    class Notices(Mails): ...

    class Renamed(Mails, name="mails"): ...

    await leave_pending(system, url)
    with pytest.raises(DeclarationError, match='name="notices"'):
        Projections(system, url, [Notices()])
    assert await run(system, url, Renamed(), 3) == [2, 3]


@pytest.mark.long_cases("postgresql")
@pytest.mark.thorough
async def test_a_sink_that_was_dropped_starts_afresh(system, url):
    await leave_pending(system, url)
    await cli(url, "drop", "mails", "--version", "1", "--force")
    assert await run(system, url, Mails(), 3) == [3]


@pytest.mark.long_cases("postgresql")
@pytest.mark.thorough
async def test_another_sink_starts_beside_one_that_was_removed(system, url):
    await leave_pending(system, url)
    with capture_logs() as logs:
        assert await run(system, url, Audit(), 3) == [30]
        await run(system, url, Audit())
    (warning,) = [each for each in logs if each["event"] == "projection.left_behind"]
    assert warning["projection"] == "mails"
    assert warning["records"] == 1
    assert 'name="mails"' in warning["why"]
    assert await run(system, url, Mails()) == [2, 3]


@pytest.mark.long_cases("sqlite-has*", "postgresql-caught up", "postgresql-runs too", "postgresql-is repeated")
@pytest.mark.thorough
@pytest.mark.parametrize("former", ["caught up", "runs too", "is repeated", "has a dead letter"])
async def test_only_a_sink_with_work_that_this_process_leaves_is_reported(system, url, former):
    await run(system, url, Mails(), -1 if former == "has a dead letter" else 1)
    sinks = [Audit()]
    if former == "runs too":
        await system.get(Box, "a").put(2)
        sinks.append(Mails())
    if former == "is repeated":

        class Everything(Mails, name="everything", everything=True): ...

        await system.get(Box, "a").put(2)
        sinks = [Everything()]
    with capture_logs() as logs:
        async with Projections(system, url, sinks):
            pass
    is_reported = any(each["event"] == "projection.left_behind" for each in logs)
    assert is_reported == (former == "has a dead letter")


@pytest.mark.long_cases("postgresql")
@pytest.mark.thorough
async def test_two_services_may_give_one_name_to_sinks_of_other_events(system, url, other_url):
    class Namesake(AtLeastOnce, name="mails"):
        sent = ()

        @on(Other)
        async def other(self, event: Other) -> None:
            self.sent += (event.number,)

    await leave_pending(system, url)
    namesake = Namesake()
    async with Projections(system, other_url, [namesake]):
        await system.get(Box, "a").other(3)
        await until(lambda: namesake.sent == (3,))


@pytest.mark.thorough
async def test_processes_may_start_a_new_sink_together(system, journal, url):
    await system.get(Box, "a").put(1)
    assert await asyncio.gather(*(run(journal, url, Mails()) for _ in range(3))) == [[], [], []]


@pytest.mark.slow
async def test_a_sink_runs_on_a_journal_that_it_may_only_read(postgres, other_url):
    journal = f"{postgres.url}&schema={postgres.new_schema()}"
    mails = Mails()
    async with ActorSystem(journal, shards=2) as system, Projections(f"{journal}&read_only=true", other_url, [mails]):
        await system.get(Box, "a").put(1)
        await until(lambda: mails.sent == [1])
