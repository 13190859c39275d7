"""A node stays ready while a partition other than home has failed, and names it. See also ``test_home.py``."""

import asyncio
from contextlib import suppress
from functools import partial

import pytest

from actorkit import CallError, SystemSettings
from actorkit.errors import JournalUnavailable
from actorkit.journal.partitioned.groups import router_of
from actorkit.operations import NodeMetrics
from actorkit.persistence.declaration import entity_type_of
from tests.alerts.app import AlertShelf
from tests.partitions.operated import SHARDS, id_in, journal_of
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

HERE, THERE = (id_in(n, entity_type_of(AlertShelf).name) for n in range(2))
FAULTS = ["down", "frozen", "no standby"]


@pytest.fixture
def start(actor_system, monkeypatch):
    monkeypatch.setattr("actorkit.ActorSystem.__awaits_views__", False)  # So a fault can meet a node that is loading.
    return lambda journal: actor_system(AlertShelf, journal=journal, shards=SHARDS, settings=SystemSettings())


async def stays_ready(system, seconds):
    for _ in range(seconds * 20):
        assert system.ready is None
        await asyncio.sleep(0.05)


@pytest.mark.parametrize("fault", FAULTS)
async def test_a_node_stays_ready_and_can_stop(start, fault):
    journal, databases = journal_of()
    system = await start(journal)
    await system.get(AlertShelf, THERE).sell()
    await until(lambda: system.ready is None)
    assert system.partition_problems == {}
    databases[1].fault = fault
    call = asyncio.ensure_future(system.get(AlertShelf, THERE).sell())
    await stays_ready(system, 30)
    with pytest.raises(CallError):
        await call
    assert list(system.partition_problems) == [1]
    assert "Partition 1" in system.partition_problems[1]
    await system.get(AlertShelf, HERE).sell()
    async with asyncio.timeout(30):  # the grace period of Kubernetes, on virtual time
        await system.leave()
        await system.stop()


@pytest.mark.parametrize("fault", FAULTS)
async def test_a_node_starts_during_the_outage_and_stays_ready_when_it_ends(start, fault):
    journal, databases = journal_of()
    system = await start(journal)
    for id in HERE, THERE:
        await system.get(AlertShelf, id).sell(5)
    await system.stop()
    databases[1].fault = fault
    async with asyncio.timeout(30):
        system = await start(journal)
        await system.served()
        await until(lambda: system.ready is None)
    assert system.view(AlertShelf.cents).get(HERE).value == 5
    assert list(system.partition_problems) == [1]
    databases[1].fault = ""
    await stays_ready(system, 15)
    assert (system.partition_problems, system.view(AlertShelf.cents).get(THERE).value) == ({}, 5)


@pytest.mark.parametrize("fault", FAULTS)
async def test_a_view_that_lacks_the_partition_gives_no_answer_that_could_be_wrong(start, fault):
    journal, databases = journal_of()
    system = await start(journal)
    for id in HERE, THERE:
        await system.get(AlertShelf, id).sell(5)
    await system.stop()
    databases[1].fault = fault
    system = await start(journal)
    await until(lambda: system.ready is None)
    view, unused = system.view(AlertShelf.cents), id_in(0, entity_type_of(AlertShelf).name, "b")
    reads = [view.items, view.find, partial(view.scan, bool), partial(len, view), partial(view.get, THERE)]
    query = view.select()
    reads += [query.page, query.count, query.follow, partial(query.sum, "real")]
    for read in (*reads, partial(view.find, ids=[HERE, THERE])):
        with pytest.raises(JournalUnavailable, match="Partition 1"):
            read()
    with pytest.raises(TimeoutError, match="incomplete"):
        await view.wait_for(THERE, version=1, deadline_s=1)
    assert view.get(unused) is None
    assert list(view.find(ids=[HERE, unused]).entries) == [HERE]
    assert list(view.partial().items()) == [HERE]
    assert list((await anext(view.partial().select().follow())).entries) == [HERE]
    assert view.partial().incomplete
    databases[1].fault = ""
    while view.incomplete:
        with suppress(JournalUnavailable):
            assert len(view) == 2
        await asyncio.sleep(0.001)
    assert len(view) == 2


async def test_a_node_that_has_served_is_ready_although_nobody_has_asked_before(start):
    journal, _ = journal_of()
    system = await start(journal)
    await system.served()
    await until(lambda: system.read_model.not_ready is None)
    leases = system.region.leases
    leases._lose([leases.shards[0]])
    assert leases.waits_for_shards
    assert system.ready is None


async def test_a_partition_is_excused_although_nobody_has_asked_during_its_outage(start):
    journal, databases = journal_of()
    system = await start(journal)
    await system.get(AlertShelf, THERE).sell(5)
    await system.stop()
    databases[1].fault = "down"
    system = await start(journal)
    await system.served()
    await until(lambda: system.read_model.has_loaded(0) and system.read_model.has_loaded(2))
    databases[1].fault = ""
    while system.partition_problems:
        await router_of(journal).partitions.all[1].probe()
    assert system.read_model.not_ready
    with pytest.raises(JournalUnavailable, match="Partition 1"):
        system.view(AlertShelf.cents).get(THERE)
    assert system.ready is None


async def test_asking_whether_a_node_is_ready_changes_nothing(start):
    def state():
        excused = set(system.read_model.excused), set(system._parts.readiness._excused)
        return system.region.leases.has_served, system.read_model._was_ready, *excused

    journal, databases = journal_of()
    await (await start(journal)).stop()
    system = await start(journal)
    answers = set()
    for fault in "down", "":
        databases[1].fault = fault
        for _ in range(1_000):
            before = state()
            answers.add(system.ready)
            assert state() == before
            await asyncio.sleep(0.01)
    assert None in answers
    assert len(answers) > 1
    assert state() == (True, True, {1}, set())


async def test_a_view_that_has_loaded_the_partition_keeps_answering(start):
    journal, databases = journal_of()
    system = await start(journal)
    await system.get(AlertShelf, THERE).sell(5)
    await until(lambda: system.ready is None)
    databases[1].fault = "down"
    await stays_ready(system, 10)
    assert list(system.view(AlertShelf.cents).items()) == [THERE]


async def test_one_database_shows_no_partitions(actor_system):
    system = await actor_system(AlertShelf)
    assert system.partition_problems == {}
    assert not [each.name for each in NodeMetrics(system).collect() if "partition" in each.name]
