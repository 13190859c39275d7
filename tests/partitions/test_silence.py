"""How a node notices that a partition is silent, and that it has returned. Links name other projects' bug reports."""

import asyncio
import time

import pytest

from actorkit import SystemSettings
from actorkit.errors import CallError, JournalUnavailable
from actorkit.journal.partitioned.groups import Outages, router_of
from actorkit.journal.partitioned.partition import crossings_of
from actorkit.journal.partitioned.upkeep import keep_probing
from actorkit.journal.settings import PostgresSettings
from tests.partitions import life_cycle
from tests.partitions.operated import SHARDS, Database, journal_of
from tests.partitions.outages import Tally, begun, ids_in, outage
from tests.support.tuning import tuned
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

FAULTS = ["down", "frozen", "no standby"]


@pytest.fixture
async def journal():
    return journal_of(4)


async def started(actor_system, store):
    system = await actor_system(Tally, journal=store, shards=SHARDS, settings=SystemSettings())
    await system.served()
    await asyncio.sleep(1)
    return system


def before_each_call(monkeypatch, hook):
    forward = Database._forward

    async def hooked(self, method, /, *args, **options):
        await hook(self, method)
        return await forward(self, method, *args, **options)

    monkeypatch.setattr(Database, "_forward", hooked)


@pytest.mark.parametrize("fault", FAULTS)
async def test_an_idle_node_notices_each_of_its_partitions_and_their_return(actor_system, journal, fault):
    """https://github.com/nammayatri/nammayatri/pull/15861, https://github.com/vitessio/vitess/issues/7177 and 4673."""
    store, databases = journal
    system = await started(actor_system, store)
    for number in (1, 2, 3):
        with outage(databases[number], fault):
            await until(lambda: system.partition_problems, within_s=6.5)
            assert list(system.partition_problems) == [number]
        await until(lambda: not system.partition_problems, within_s=0.75)


@pytest.mark.parametrize("fault", FAULTS)
async def test_a_call_that_waits_or_fails_brings_the_probe_forward(actor_system, journal, fault):
    store, databases = journal
    system = await started(actor_system, store)
    tally = system.get(Tally, *ids_in(1, 1, of=4))
    await tally.add(1)
    with outage(databases[1], fault):
        calls = begun([tally.add(1)])
        await until(lambda: system.partition_problems, within_s=2.6)
    await calls


async def test_a_node_without_shards_there_notices_through_its_calls_to_the_owner(simulated_cluster):
    cluster = await simulated_cluster(Tally, nodes=2, partitions=2, shards=2)
    await asyncio.sleep(3)
    (caller,) = [node.system for node in cluster.world.nodes if not node.system.region.shards[1].epoch]
    tally = caller.get(Tally, *ids_in(1, 1, shards=2))
    await tally.add(1)
    cluster.begin("store_freeze", partition=1)
    calls = begun([tally.add(1)])
    await until(lambda: 1 in caller.partition_problems, within_s=2.7)
    await cluster.heal()
    await calls


async def test_slow_calls_to_many_partitions_cause_few_probes_but_stuck_ones_are_noticed(actor_system, monkeypatch):
    """The fixture ``actor_system`` provides virtual time."""
    store, databases = journal_of(16)
    await store.open(16)
    others, waited_s, probed = store.partitions.all[1:], 1.5, []

    def overdue(since_s):
        return range(1, 16) if since_s >= asyncio.get_running_loop().time() - waited_s else ()

    async def note(database, method):
        if "confirm" in method and database is not databases[0]:
            probed.append(database)

    probing = asyncio.create_task(keep_probing(store.partitions.all, tuple, overdue))
    await asyncio.sleep(1)
    before_each_call(monkeypatch, note)
    await asyncio.sleep(20)
    assert not probed
    waited_s = 2.5
    with outage(databases[7], "frozen"):
        await until(lambda: any(each.is_stalled for each in others), within_s=2.5)
        assert [each.number for each in others if each.is_stalled] == [7]
    probing.cancel()
    await store.close()


async def test_an_answer_that_is_only_late_costs_no_second_call(actor_system, journal, monkeypatch):
    store, databases = journal
    await started(actor_system, store)
    methods = []

    async def delay(database, method):
        if database is databases[1]:
            methods.append(method)
            await asyncio.sleep(0.5)

    before_each_call(monkeypatch, delay)
    await store.partitions.all[1].probe()
    assert len(methods) == 1


async def test_an_idle_node_without_shards_there_notices_too(simulated_cluster):
    cluster = await simulated_cluster(Tally, nodes=2, partitions=2, shards=2)
    await asyncio.sleep(3)
    cluster.begin("store_freeze", partition=1)
    await until(lambda: all(1 in node.system.partition_problems for node in cluster.world.nodes), within_s=33)
    await cluster.heal()


async def test_reads_that_succeed_do_not_hide_that_nothing_commits(actor_system, journal):
    """https://github.com/xmidt-org/webpa-common/issues/410"""
    store, databases = journal
    system = await started(actor_system, store)

    async def is_noticed():
        await store.read_log(1, after=0, limit=1)
        return system.partition_problems

    with outage(databases[1], "no standby"):
        await until(is_noticed, within_s=4.5)


async def test_commits_make_probes_needless(actor_system, journal, monkeypatch):
    """https://github.com/adcontextprotocol/adcp/pull/2144"""
    store, databases = journal
    system, probed = await started(actor_system, store), set()

    async def note(database, method):
        if "confirm" in method:
            probed.add(databases.index(database))

    before_each_call(monkeypatch, note)
    for _ in range(20):
        await system.get(Tally, *ids_in(1, 1, of=4)).add(1)
        await asyncio.sleep(0.5)
    assert probed == {0, 2, 3}


async def test_probes_do_not_pile_up_and_a_cancelled_caller_leaves_no_trace(journal, actor_system, monkeypatch):
    """https://github.com/crobox/clickhouse-scala-client/pull/47, https://github.com/redis/redis-py/pull/4083"""
    store, databases = journal
    system, probes = await started(actor_system, store), []
    partition = store.partitions.all[1]

    async def note(database, method):
        if "confirm" in method and database is databases[1]:
            probes.append(method)

    before_each_call(monkeypatch, note)
    with outage(databases[1], "frozen"):
        callers = [asyncio.ensure_future(partition.probe()) for _ in range(100)]
        await asyncio.sleep(1)
        assert len(probes) == 1
        for caller in callers:
            caller.cancel()
        await until(lambda: system.partition_problems)
    await until(lambda: not (partition.is_late or partition.is_doubtful), within_s=1)


async def test_one_lost_connection_is_no_outage(actor_system, journal, monkeypatch):
    store, _ = journal
    await started(actor_system, store)
    partition, errors = store.partitions.all[1], [JournalUnavailable("The connection was reset.")]

    async def fail_once(database, method):
        if errors and database is partition.store and "confirm" in method:
            raise errors.pop()

    before_each_call(monkeypatch, fail_once)
    await partition.probe()
    assert not errors
    assert not partition.is_stalled


async def test_a_distant_partition_is_neither_suspected_nor_shut_out(actor_system, journal, monkeypatch):
    """https://github.com/zhouchangxun/ngx_healthcheck_module/issues/46"""
    store, databases = journal
    system = await started(actor_system, store)
    partition, outages = store.partitions.all[1], Outages(system.store)

    async def delay(database, method):
        await asyncio.sleep(0.3 if database is databases[1] else 0)

    before_each_call(monkeypatch, delay)
    await partition.probe()
    for _ in range(400):
        outages.check()
        assert not outages.silent()
        await asyncio.sleep(0.05)
    assert await partition.promptly(lambda store: crossings_of(store).read_leases([])) == []


async def test_an_overloaded_node_does_not_take_a_partition_for_silent(monkeypatch):
    """https://github.com/Intrect-io/OpenSwarm/pull/583. A turn of the loop takes 1 s, and an answer 20 turns."""
    store, _ = journal_of()
    await store.open(SHARDS)
    loop, lag_s = asyncio.get_running_loop(), 0.0

    async def overload(database, method):
        nonlocal lag_s
        for _ in range(20):
            lag_s += 1
            await asyncio.sleep(0)

    before_each_call(monkeypatch, overload)
    with monkeypatch.context() as patches:
        patches.setattr(loop, "time", lambda: time.monotonic() + lag_s)
        await store.partitions.all[1].probe()
    assert lag_s >= 20
    assert not store.partitions.all[1].is_stalled
    await store.close()


async def test_a_long_listing_is_not_given_up(actor_system, journal):
    store, _ = journal
    system = await started(actor_system, store)
    assert await store.partitions.all[1].watched(lambda _: asyncio.sleep(20, "done")) == "done"
    assert not system.partition_problems


async def test_a_partition_that_was_never_reached_is_not_reported_as_healthy(actor_system, journal):
    """https://github.com/vitessio/vitess/pull/8238. Nor does it hide others: timescale/timescaledb#4731."""
    store, databases = journal
    await (await started(actor_system, store)).stop()
    with outage(databases[1], "down"), outage(databases[3], "down"):
        system = await actor_system(Tally, journal=store, shards=SHARDS)
        assert list(system.partition_problems) == [1, 3]
        with pytest.raises(CallError):
            await system.get(Tally, *ids_in(1, 1, of=4)).add(1)


@pytest.mark.slow
async def test_a_full_pool_is_no_outage(postgres):
    """https://github.com/brettwooldridge/HikariCP/issues/1502, https://github.com/fleetdm/fleet/issues/49733"""
    settings = PostgresSettings(answer_timeout_s=120)
    urls = life_cycle.created(postgres, postgres)
    async with life_cycle.opened(urls[0], settings=settings) as store, life_cycle.opened(urls[0]) as other:
        partition, holder = (router_of(each).partitions.all[1] for each in (store, other))
        session = await holder.store.pool.take()
        await session.raw.execute("SELECT pg_advisory_lock(58)")
        general = partition.store._database.general
        reads = begun(general.read("SELECT pg_advisory_xact_lock_shared(58)") for _ in range(20))
        await until(lambda: general._waiting)
        await until(lambda: probed(partition))
        assert not reads.done()
        holder.store.pool.drop(session)
        await reads


async def probed(partition):
    await partition.probe()
    return not partition.is_stalled


@pytest.mark.slow
async def test_a_process_keeps_no_connection_to_a_partition_that_it_has_stopped_using(postgres, monkeypatch):
    monkeypatch.setattr("actorkit._base.postgres.pool._TICK_S", 0.01)
    urls = life_cycle.created(postgres, postgres)
    async with life_cycle.opened(urls[0], settings=tuned(PostgresSettings, idle_timeout_s=0.05)) as store:
        pool = router_of(store).partitions.all[1].store.pool
        for position in (1, 2):
            assert await life_cycle.write(store, 1, key=str(position), outcome=b"o") == position
            await until(lambda: not pool._since_s)
