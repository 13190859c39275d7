"""A release adds or removes a sink's handler, and a new sink skips the history."""

import asyncio

import pytest
from structlog.testing import capture_logs

from actorkit import ActorSystem, Event, PersistentActor, State, applies, command
from actorkit._node.admin.projections import set_paused
from actorkit.persistence.declaration import entity_type_of
from actorkit.projection import AtLeastOnce, Cause, Projections, ProjectionSettings, events, on
from actorkit.projection.running import sink_events
from tests.projection.boxes import Box, Other, Put
from tests.projection.kit import change_record, records_in
from tests.projection.pools import Pool, Reserved
from tests.support.tuning import tuned
from tests.support.waiting import PATIENCE_S, until

pytestmark = pytest.mark.thorough


class Puts(AtLeastOnce, name="edited"):
    def __init__(self, delivered):
        self.delivered = delivered
        self.may_return = asyncio.Event()
        self.may_return.set()

    @on(Put)
    async def put(self, event: Put) -> None:
        self.delivered.append(f"put {event.number}")
        await self.may_return.wait()


class Both(Puts, name="edited"):
    @on(Other)
    async def other(self, event: Other) -> None:
        self.delivered.append(f"other {event.number}")


class WithPools(Puts, name="edited"):
    @on(Reserved)
    async def reserved(self, event: Reserved, cause: Cause) -> None:
        self.delivered.append(cause.entity)


@pytest.fixture
async def system():
    async with ActorSystem("memory://", shards=2, entities=[Box, Pool]) as system:
        yield system


@pytest.fixture
def sinks_url(tmp_path):
    return f"sqlite:///{tmp_path}/sinks.db"


async def write(system, number):
    await system.get(Box, "a").other(number)
    await system.get(Box, "a").put(number)


async def test_each_release_delivers_the_events_that_it_handles(system, url):
    delivered = []
    for number, release in enumerate([Puts, Both, Puts, Both]):
        sink = release(delivered)
        async with Projections(system, url, [sink]) as sinks:
            await write(system, number)
            await sinks.caught_up(sink, deadline_s=PATIENCE_S)
            assert await sinks.problem(sink) == ""
    assert delivered == ["put 0", "other 1", "put 1", "put 2", "other 3", "put 3"]


async def test_a_release_that_drops_an_entity_need_not_import_it(system, sinks_url, monkeypatch):
    delivered = []
    async with Projections(system, sinks_url, [before := WithPools(delivered)]) as sinks:
        await system.get(Pool, "tea").reserve(1)
        await sinks.caught_up(before, deadline_s=PATIENCE_S)
    monkeypatch.setattr(sink_events, "declared_types", lambda _: {})
    settings = tuned(ProjectionSettings, letters_max=1)
    async with Projections(system, sinks_url, [after := Puts(delivered)], settings=settings) as sinks:
        await system.get(Pool, "jam").reserve(1)
        await write(system, 1)
        await sinks.caught_up(after, deadline_s=PATIENCE_S)
        assert await sinks.problem(after) == ""
    assert delivered == ["tea", "put 1"]


class Labelled(Event, name="edited.labelled"): ...


class Label(State):
    @applies(Labelled)
    def labelled(self, event: Labelled) -> None: ...


class Jar(PersistentActor[Label, Labelled], name="edited.jar"): ...


class Tin(PersistentActor[Label, Labelled], name="edited.tin"):
    @command
    def label(self) -> None:
        self.emit(Labelled())


async def test_a_process_that_imports_only_some_entities_of_its_handler_keeps_the_others_events(sinks_url):
    delivered = []

    class Labels(AtLeastOnce, name="labels"):
        @on(Labelled)
        async def labelled(self, event: Labelled, cause: Cause) -> None:
            delivered.append(cause.entity)

    async with ActorSystem("memory://", shards=2, entities=[Jar, Tin]) as system:
        await system.get(Tin, "peas").label()
        async with Projections(system, sinks_url, [sink := Labels()]) as sinks:
            await sinks.caught_up(sink, deadline_s=PATIENCE_S)
        with pytest.MonkeyPatch.context() as patches:
            for module in (events, sink_events):
                patches.setattr(module, "declared_types", lambda _: {"edited.jar": entity_type_of(Jar)})
            async with Projections(system, sinks_url, [sink]) as sinks:
                await sinks.problem(sink)
                await system.get(Tin, "beans").label()
                await sinks.caught_up(sink, deadline_s=PATIENCE_S)
        assert delivered == []
        async with Projections(system, sinks_url, [sink]) as sinks:
            await sinks.problem(sink)
    assert delivered == ["beans"]


async def list_event(sinks, name):
    await change_record(sinks.engine, lambda stored: stored.handled.add(name))


def lacking_other(system, url, sink):
    """Projections whose program does not declare the event ``Other``."""
    sinks = Projections(system, url, [sink])
    new_projector = sinks._projector

    def lacking(*arguments):
        projector = new_projector(*arguments)
        projector._letters.sink_events._declared.remove("trouble.box/trouble.other")
        return projector

    sinks._projector = lacking
    return sinks


async def test_an_old_release_leaves_to_the_new_one_what_it_does_not_know(system, sinks_url):
    delivered = []
    async with Projections(system, sinks_url, [new := Both(delivered)]) as sinks:
        await sinks.caught_up(new, deadline_s=PATIENCE_S)
    async with lacking_other(system, sinks_url, old := Puts(delivered)) as sinks:
        await write(system, 1)
        await sinks.caught_up(old, deadline_s=PATIENCE_S)
        assert delivered == []
    async with Projections(system, sinks_url, [new]):
        await until(lambda: delivered == ["other 1", "put 1"])


async def test_resuming_frees_a_sink_that_waits_for_a_release_that_is_gone(system, sinks_url):
    delivered = []
    async with Projections(system, sinks_url, [gone := Both(delivered)]) as sinks:
        await sinks.caught_up(gone, deadline_s=PATIENCE_S)
    async with lacking_other(system, sinks_url, sink := Puts(delivered)) as sinks:
        await write(system, 1)
        await sinks.caught_up(sink, deadline_s=PATIENCE_S)
        assert delivered == []
        await set_paused(sinks.engine, "edited", 1, paused=False)
        await until(lambda: delivered == ["put 1"])


async def test_removing_a_handler_that_fails_frees_its_entities(system, sinks_url):
    class Failing(Puts, name="edited"):
        @on(Other)
        async def other(self, event: Other) -> None:
            raise OSError("down")

    delivered = []
    async with Projections(system, sinks_url, [failing := Failing(delivered)]) as sinks:
        await write(system, 1)
        await sinks.caught_up(failing, deadline_s=PATIENCE_S)
        assert delivered == []
    async with Projections(system, sinks_url, [sink := Puts(delivered)]) as sinks:
        assert await sinks.problem(sink) == ""
    assert delivered == ["put 1"]


async def test_an_unknown_event_that_is_listed_during_a_call_repeats_nothing(system, sinks_url):
    sink = Puts([])
    sink.may_return.clear()
    async with lacking_other(system, sinks_url, sink) as sinks:
        await set_paused(sinks.engine, "edited", 1, paused=True)
        await sinks.problem(sink)
        await write(system, 1)
        await set_paused(sinks.engine, "edited", 1, paused=False)
        await until(lambda: sink.delivered)
        await list_event(sinks, "trouble.box/trouble.other")
        await sinks.problem(sink)
        sink.may_return.set()
        await sinks.caught_up(sink, deadline_s=PATIENCE_S)
        assert await sinks.problem(sink) == ""
    assert sink.delivered == ["put 1"]


async def test_resuming_forgets_a_handler_that_was_added(system, sinks_url):
    await write(system, 1)
    for sink in (Puts([]), Both([])):
        async with Projections(system, sinks_url, [sink]) as sinks:
            await sinks.caught_up(sink, deadline_s=PATIENCE_S)
    await set_paused(sinks.engine, "edited", 1, paused=False)
    (record,) = await records_in(sinks.engine)
    assert record.handled == set()
    await sinks.engine.dispose()


async def skips_at_start(system, url, sink):
    with capture_logs() as logs:
        async with Projections(system, url, [sink]):
            pass
    return [each for each in logs if each["event"] == "projection.skips_history"]


async def test_a_new_sink_says_once_how_many_records_it_skips(system, sinks_url):
    class Everything(Puts, name="everything", everything=True):
        pass

    class Later(Both, name="later"):
        pass

    assert await skips_at_start(system, sinks_url, Puts([])) == []
    await write(system, 1)
    assert await skips_at_start(system, sinks_url, Puts([])) == []
    assert await skips_at_start(system, sinks_url, Everything([])) == []
    (warning,) = await skips_at_start(system, sinks_url, Later([]))
    assert warning["records"] == 2
    assert warning["projection"] == "later"
    assert "sinks.db" in warning["database"]
    assert await skips_at_start(system, sinks_url, Later([])) == []
