"""A deleted entity leaves the old versions of a table and the dead letters too. A rollback gives right rows."""

import asyncio
from datetime import timedelta

import pytest
from structlog.testing import capture_logs

from actorkit import ActorSystem, Deleted, Event, PersistentActor, State, applies, command
from actorkit._node.admin.projections import dead_letters, resolve_dead_letters
from actorkit.projection import AtLeastOnce, Projections, ProjectionSettings, Table, key, on
from actorkit.projection.running.retirement import Retirement
from actorkit.projection.tools import verifying
from actorkit.projection.tools.verifying import verify_table
from tests.projection.boxes import ask
from tests.sharding.retention.kit import MovableClock, Notebook, Noted
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

ONE_BY_ONE = ProjectionSettings(events_max=1)


class First(Table, name="notes", version=1):
    notebook: str = key()
    count: int = 0

    @on(Noted)
    def noted(self, event: Noted) -> None:
        if event.text == "bad" or (event.text == "second" and not self.count):
            raise ValueError(event.text)
        self.count += 1


class Second(Table, name="notes", version=2):
    id: str = key()
    version: int = key(int)

    @on(Noted)
    def noted(self, event: Noted) -> None: ...


class Keeping(Table, name="notes", version=3):
    id: str = key()

    @on(Noted, Deleted)
    def seen(self, event: Noted | Deleted) -> None: ...


@pytest.fixture
async def system():
    async with ActorSystem("memory://", shards=2, entities=[Notebook]) as system:
        yield system


async def run(system, url, declared, *queries):
    async with Projections(system, url, [declared], settings=ONE_BY_ONE) as tables:
        await tables.caught_up(declared)
        assert (await verify_table(system.store, tables.engine, declared, lambda *_: None))[2] == []
        return [sorted(await ask(tables, f"SELECT {each}")) for each in queries]


@pytest.mark.heavy_cases("postgresql")
async def test_other_versions_lose_a_deleted_entity_unless_they_keep_it_or_are_past_the_deletion(
    system, url, monkeypatch
):
    monkeypatch.setattr(Retirement, "_needless", lambda *_: [])  # All three versions stay.
    ann, bob, eve, kim = (system.get(Notebook, id) for id in ("ann", "bob", "eve", "kim"))
    await bob.note("first")
    await bob.close(then="again")
    await ann.note("first")
    await eve.note("bad")
    await kim.note("first")
    await run(system, url, First)
    await run(system, url, Keeping)
    await ann.note("second")
    await ann.close()
    await eve.close()
    queries = "* FROM notes_1", "id FROM notes_3", "id FROM actorkit_dead_letter"
    expected = [[("bob", 1), ("kim", 1)], [("ann",), ("bob",), ("eve",), ("kim",)], []]
    assert await run(system, url, Second, *queries) == expected
    # After a rollback, version 1 fails on ann's missing row, until it reaches the deletion.
    await kim.close()
    expected[0].pop()
    assert await run(system, url, First, *queries, "id FROM notes_2") == [*expected, [("bob",)]]


async def test_verify_accepts_that_another_version_has_removed_an_entity_first(system, url, monkeypatch):
    ann = system.get(Notebook, "ann")
    await ann.note("first")
    await run(system, url, First)
    async with Projections(system, url, [Second]) as tables:

        async def delete_during_the_comparison(*arguments):
            await ann.close()
            await tables.caught_up(Second)
            assert await ask(tables, "SELECT * FROM notes_1") == []
            return await differences(*arguments)

        differences = verifying._differences
        monkeypatch.setattr(verifying, "_differences", delete_during_the_comparison)
        assert await verify_table(system.store, tables.engine, First, lambda *_: None) == (1, 0, [])


@pytest.mark.slow
@pytest.mark.heavy_cases("sqlite-*")
@pytest.mark.parametrize("is_dropped", [False, True])
async def test_a_dead_letter_neither_blocks_nor_outlives_a_deletion(system, url, is_dropped):
    ann = system.get(Notebook, "ann")
    await ann.note("first")
    await ann.note("bad")
    async with Projections(system, url, [First]) as tables:
        await tables.caught_up(First)
        if is_dropped:
            assert await resolve_dead_letters(tables.engine, None, "drop") == 1
            assert await tables.problem(First, deadline_s=30) == ""
    await ann.close(then="again")
    assert await run(system, url, First, "* FROM notes", "id FROM actorkit_dead_letter") == [[("ann", 1)], []]


@pytest.mark.slow
@pytest.mark.usefixtures("quick_checks")
async def test_a_sink_keeps_an_undelivered_event_of_a_deleted_entity_until_it_is_dropped(system, url):
    class Hook(AtLeastOnce, name="deletions_hook", everything=True):
        @on(Noted)
        async def noted(self, event: Noted) -> None:
            raise ConnectionError

    await system.get(Notebook, "ann").note("first")
    await system.get(Notebook, "ann").close()
    async with Projections(system, url, [hook := Hook()]) as sinks:
        await sinks.caught_up(hook)
        assert await resolve_dead_letters(sinks.engine, None, "drop") == 1

        async def is_gone():
            return not await dead_letters(sinks.engine)

        await until(is_gone)


class Jotted(Event, name="deletions.jotted"): ...


class Blank(State):
    @applies(Jotted)
    def jotted(self, event: Jotted) -> None: ...


class Slip(PersistentActor[Blank, Jotted], name="deletions.slip", keep_deleted=timedelta(days=1)):
    @command
    def jot(self) -> None:
        self.emit(Jotted())

    @command
    def close(self) -> None:
        self.delete()


async def test_a_sink_that_lags_warns_before_retention_removes_its_events(tmp_path):
    class Hook(AtLeastOnce, name="deletions_lagging", everything=True):
        @on(Jotted)
        async def jotted(self, event: Jotted) -> None:
            await asyncio.Event().wait()

    async def has_warned():
        return any(each["event"] == "projection.nears_retention" for each in logs)

    settings = ProjectionSettings(stop_timeout_s=0.1)  # The stop waits for the hanging handler.
    clock = MovableClock()
    clock.skip(days=-0.6 * Slip.__keep__.days)
    async with ActorSystem("memory://", shards=1, entities=[Slip], clock=clock) as system:
        await system.get(Slip, "a").jot()
        with capture_logs() as logs:
            async with Projections(system, f"sqlite:///{tmp_path}/reports.db", [Hook()], settings=settings):
                await until(has_warned)


async def test_a_sink_that_has_caught_up_warns_again_when_it_lags(tmp_path, monkeypatch):
    class Hook(AtLeastOnce, name="deletions_lagging_twice", everything=True):
        @on(Jotted)
        async def jotted(self, event: Jotted) -> None:
            pass

    shares_of_keep = [0.6, 0.7, 0.0, 0.6]

    def lag_s(_):
        return shares_of_keep.pop(0) * Slip.__keep__.total_seconds() if shares_of_keep else 0.0

    monkeypatch.setattr("actorkit.projection.running.gauges.Gauges.lag_s", lag_s)
    monkeypatch.setattr("actorkit.projection.running.projector._CHECK_S", 0.01)
    async with ActorSystem("memory://", shards=1, entities=[Slip]) as system:
        with capture_logs() as logs:
            async with Projections(system, f"sqlite:///{tmp_path}/reports.db", [Hook()]):
                await until(lambda: not shares_of_keep)
    assert [each["event"] for each in logs].count("projection.nears_retention") == 2
