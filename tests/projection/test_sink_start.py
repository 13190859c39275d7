"""A sink that was renamed, or has lost its position, refuses to start. Correct programs start."""

import asyncio
from datetime import UTC, datetime
from itertools import count

import pytest
from click.testing import CliRunner

from actorkit import ActorSystem
from actorkit.cli.main import main
from actorkit.errors import ConfigurationError
from actorkit.persistence.declaration import entity_type_of
from actorkit.projection import AtLeastOnce, Projections, on
from actorkit.projection.running import sink_start
from tests.projection.boxes import Box, Other, Put
from tests.projection.kit import cli
from tests.support.waiting import PATIENCE_S, until


class Mails(AtLeastOnce):
    def __init__(self):
        self.sent = []

    @on(Put)
    async def put(self, event: Put) -> None:
        if event.number < 0:
            raise ConnectionError
        self.sent.append(event.number)


class Notices(AtLeastOnce):
    def __init__(self):
        self.sent = []

    @on(Put)
    async def put(self, event: Put) -> None:
        if event.number < 0:
            raise ConnectionError
        self.sent.append(event.number)


class Audit(Mails):
    @on(Put)
    async def put(self, event: Put) -> None:
        self.sent.append(event.number * 10)


@pytest.fixture(autouse=True)
def short_wait(monkeypatch):
    monkeypatch.setattr(sink_start, "_FORMER_S", 0.1)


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


@pytest.mark.thorough
async def test_a_renamed_sink_refuses_until_it_keeps_its_name_or_the_former_is_dropped(system, url):
    class Kept(Notices, name="mails"): ...

    await leave_pending(system, url)
    with pytest.raises(ConfigurationError, match=r'notices.*name="mails".*drop mails'):
        await run(system, url, Notices())
    assert await run(system, url, Kept()) == [2]
    await system.get(Box, "a").put(3)
    await cli(url, "drop", "mails", "--version", "1", "--force")
    assert await run(system, url, Notices(), 4) == [4]
    await cli(url, "drop", "notices", "--version", "1", "--force")
    assert await run(system, url, Mails(), 5) == [5]


@pytest.mark.thorough
async def test_a_renamed_sink_does_not_abandon_a_dead_letter(system, url):
    await run(system, url, Mails(), -1)
    with pytest.raises(ConfigurationError, match="mails"):
        await run(system, url, Notices())


@pytest.mark.thorough
async def test_a_rename_with_nothing_pending_starts(system, url):
    await run(system, url, Mails(), 1)
    assert await run(system, url, Notices(), 2) == [2]


class History(Mails, everything=True): ...


class Past(Mails, everything=True): ...


@pytest.mark.thorough
async def test_a_renamed_sink_does_not_repeat_the_history_until_the_former_is_dropped(system, url):
    assert await run(system, url, History(), 1) == [1]
    with pytest.raises(ConfigurationError, match=r'whole history.*name="history"'):
        await run(system, url, Past())
    assert await run(system, url, History(), 2) == [2]
    await cli(url, "drop", "history", "--version", "1", "--force")
    assert await run(system, url, Past()) == [1, 2]


@pytest.mark.thorough
@pytest.mark.parametrize(("first", "second", "number", "sent"), [(History, Past, 1, [1]), (Mails, Notices, -1, [])])
async def test_a_sink_with_the_same_code_starts_beside_an_idle_service(
    system, journal, url, monkeypatch, first, second, number, sent
):
    monkeypatch.setattr(sink_start, "_FORMER_S", PATIENCE_S)
    idle = first()
    async with Projections(journal, url, [idle]) as sinks:
        await system.get(Box, "a").put(number)
        await sinks.caught_up(idle, deadline_s=PATIENCE_S)
        assert await run(journal, url, second()) == sent


@pytest.mark.thorough
async def test_another_sink_starts_beside_one_that_was_removed(system, url):
    await leave_pending(system, url)
    assert await run(system, url, Audit(), 3) == [30]


@pytest.mark.thorough
async def test_sinks_that_differ_in_a_constant_or_their_constructor_are_no_rename(system, url):
    class Abroad(Mails):
        region = "abroad"

    class Greeting(Mails):
        def __init__(self):
            self.sent = ["hello"]

    await leave_pending(system, url)
    assert await run(system, url, Abroad(), 3) == [3]
    assert await run(system, url, Greeting(), 4) == ["hello", 4]


@pytest.mark.thorough
async def test_a_rolling_deploy_of_a_rename_is_refused_although_the_old_node_delivers(journal, url):
    options = {"shards": 32, "listen": "127.0.0.1:0", "operations": ""}
    old = ActorSystem(journal, **options)
    async with old, Projections(old, url, [Mails()]), ActorSystem(journal, **options) as new:
        await until(lambda: new.region.served_shards)
        moved = next(id for id in map(str, count()) if new.region.shard_of(f"{entity_type_of(Box).name}/{id}").direct)
        await new.get(Box, moved).put(1)
        with pytest.raises(ConfigurationError, match="mails"):
            await run(new, url, Notices())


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
async def test_a_sink_with_the_same_code_starts_once_the_other_service_delivers(system, journal, url, monkeypatch):
    monkeypatch.setattr(sink_start, "_FORMER_S", PATIENCE_S)
    await leave_pending(system, url)
    mails = Mails()
    sent = await asyncio.gather(run(journal, url, Notices()), run(system, url, mails))
    assert sent == [[], [2]]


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


async def test_a_sink_starts_whose_class_holds_an_object_with_dynamic_attributes(system, url):
    class Options(dict):
        __getattr__ = dict.__getitem__

    class Configured(Mails):
        options = Options(sender="shop")

    assert await run(system, url, Configured(), 1) == [1]
