"""A partition that is down or frozen stops only the work that needs it, on virtual time.

Most tests first let the work of that partition fill a shared queue or limit. The situation is that of
https://github.com/vitessio/vitess/issues/15745, where a full pool kept a server from recovering.
"""

import asyncio
from contextlib import aclosing
from datetime import datetime, timedelta
from types import SimpleNamespace

import pytest
from msgspec.structs import replace
from structlog.testing import capture_logs

from actorkit import Cron, Limit, Rule, Run, Schedule, Worker, Workers, atomically, publish, step, workflow
from actorkit._base.ids import shard_of
from actorkit.errors import JournalUnavailable, OutcomeUnknown, Overloaded, Unavailable
from actorkit.testing.systems import ALONE
from actorkit.workflow.per_node import worker_links
from actorkit.workflow.replaying.history_reads import HistoryReads
from actorkit.workflow.storage.pause_list import PAUSE_LIST
from tests.partitions.operated import SHARDS, id_in, journal_of
from tests.partitions.outages import Tally, begun, faults, ids_in, outage, promptly
from tests.support.tuning import tuned
from tests.support.waiting import until

POOL, DEAD_POOL = (id_in(partition, "actorkit.pool", "outages-") for partition in (0, 1))
LIMITS = [Limit(id_in(partition, "actorkit.limit", "outages-"), total=Rule(at_once=1)) for partition in (0, 1)]
ATTEMPTS: list[str] = []


@step(attempts=2)
async def outages_retried(id: str) -> None:
    """Its second attempt takes a slot, and is stored before it begins."""
    ATTEMPTS.append(id)
    if ATTEMPTS.count(id) == 1:
        raise OSError


@step
async def outages_once(id: str) -> None:
    ATTEMPTS.append(id)
    await asyncio.sleep(0.01)


@step(on=Workers(POOL))
async def outages_pooled() -> int:
    return 1


@step(on=Workers(DEAD_POOL))
async def outages_elsewhere() -> int:
    return 1


@workflow(name="outages.adding")
async def adding(run: Run, ids: list[str], after_s: float = 0) -> int:
    await asyncio.sleep(after_s)
    return sum([await run.get(Tally, id).add(1) for id in ids])


@workflow(name="outages.impatient")
async def impatient(run: Run, id: str) -> str:
    try:
        async with asyncio.timeout(20):
            return str(await run.get(Tally, id).text(1))
    except TimeoutError:
        return "late"


@workflow(name="outages.stepping", keep=timedelta(seconds=30))
async def stepping(run: Run, tick: datetime | None = None) -> None:
    await outages_once(run.id)


@workflow(name="outages.limited")
async def limited(run: Run, partition: int) -> None:
    async with LIMITS[partition](run):
        await asyncio.sleep(0.01)


@workflow(name="outages.talking")
async def talking(run: Run) -> None:
    publish("a")
    publish("b")


@pytest.fixture
def start(actor_system):
    """Starts a node on one journal. Keywords change groups of settings. Returns the node and the second database."""
    store, databases = journal_of()

    async def start(**groups):
        settings = replace(ALONE, **{name: tuned(getattr(ALONE, name), **each) for name, each in groups.items()})
        system = await actor_system(Tally, journal=store, shards=SHARDS, settings=settings)
        await system.served()
        return system, databases[1]

    return start


def tallies(system, partition, number):
    return [system.get(Tally, id) for id in ids_in(partition, number)]


def runs(system, declared, partition, number):
    name = system.get(declared, "a").name.partition("/")[0]
    return [system.get(declared, id) for id in ids_in(partition, number, name)]


async def one_by_one(calls):
    """Begin each call in a batch of its own."""
    tasks = []
    for call in calls:
        tasks.append(asyncio.ensure_future(call))
        await asyncio.sleep(0.001)
    return begun(tasks)


# ------------------------------------------------------------------------------------------------------------- entities


@faults
@pytest.mark.parametrize("events", [0, 101], ids=["shared read", "own read"])
async def test_activations(start, fault, events):
    system, _ = await start()
    await begun(each.add(0) for each in tallies(system, 0, 1) for _ in range(events))
    await system.stop()
    system, database = await start(persistence={"openings_max": 4, "recoveries_max": 1})
    with outage(database, fault):
        stalled = await one_by_one(each.add(1) for each in tallies(system, 1, 10))
        assert await promptly(tallies(system, 0, 1)[0].add(1)) == 1
    assert await stalled == [1] * 10


@faults
async def test_key_reads(start, fault):
    system, _ = await start()
    await begun(each.add.options(idempotency_key="k")(1) for n in (0, 1) for each in tallies(system, n, 3))
    await system.stop()
    system, database = await start()
    dead, live = tallies(system, 1, 3), tallies(system, 0, 1)[0]
    await begun(each.text(1) for each in [*dead, live])
    with outage(database, fault):
        stalled = begun(each.add.options(idempotency_key="k")(1) for each in dead)
        assert await promptly(begun([live.add.options(idempotency_key="k")(1)])) == [1]
    await stalled
    assert await dead[0].add.options(idempotency_key="k")(1) == 1


async def test_deliveries_to_a_frozen_partition_make_room_once_it_is_noticed(start):
    system, database = await start(sharding={"deliveries_max": 4})
    own, live = ids_in(0, 2)
    sender = system.get(Tally, own)
    with outage(database, "frozen"):
        await begun(sender.tell(id) for id in ids_in(1, 10))
        await until(lambda: system.relay.under_way == 4)
        await sender.tell(live)
        await until(lambda: system.relay.delivered == 1, within_s=2.6)
    await until(lambda: system.relay.delivered == 11)
    assert await begun(each.add(0) for each in (system.get(Tally, live), *tallies(system, 1, 10))) == [1] * 11


async def test_snapshots(start):
    system, database = await start(persistence={"snapshot_every_events": 1})
    await tallies(system, 1, 1)[0].add(1)
    (snapshot,) = await until(lambda: system.store.load_snapshots(f"outages.tally/{ids_in(1, 1)[0]}"))
    with outage(database, "frozen"):
        system.snapshots.save(snapshot, SimpleNamespace(number=shard_of(snapshot.stream, system.store.shards), epoch=1))
        await tallies(system, 0, 1)[0].add(1)
        await promptly(until(lambda: system.snapshots.saved == 2))
    await until(lambda: system.snapshots.saved == 3)


async def test_replies_that_wait_for_commits(start):
    system, database = await start(persistence={"answers_max_bytes": 1_000})
    (dead,), (live,) = tallies(system, 1, 1), tallies(system, 0, 1)
    await dead.add(1)
    with outage(database, "frozen"):
        stalled = await one_by_one([dead.add(1), dead.text(900), dead.text(400)])
        assert await promptly(begun([live.add(1), live.text(400)])) == [1, ["x" * 400]]
    assert [type(each) for each in await stalled] == [int, list, Overloaded]


async def test_calls_that_wait_for_other_nodes(simulated_cluster):
    defaults = type(ALONE)()
    settings = replace(defaults, sharding=replace(defaults.sharding, calls_max=8))
    cluster = await simulated_cluster(Tally, nodes=2, partitions=2, shards=16, settings=settings)
    await asyncio.sleep(3)
    cluster.begin("store_freeze", partition=1)
    stalled = begun(cluster.get(Tally, id).add(1) for id in ids_in(1, 100))
    await asyncio.sleep(0.2)
    assert max(node.system.region.routing.out for node in cluster.world.nodes) == 8
    for id in ids_in(0, 10):
        assert await promptly(cluster.get(Tally, id).add(1)) == 1
    await cluster.heal()
    await stalled


@faults
async def test_following(start, fault):
    async def first_event(id):
        async with aclosing(system.events(Tally, id)) as events:
            return (await anext(events)).version

    system, database = await start()
    await begun(each.add(1) for n in (0, 1) for each in tallies(system, n, 4))
    with outage(database, fault):
        stalled = await one_by_one(map(first_event, ids_in(1, 4)))
        assert await promptly(first_event(*ids_in(0, 1))) == 1
    assert await stalled == [1] * 4


@pytest.mark.parametrize(("attempt", "expected"), [(1, Unavailable), (2, OutcomeUnknown)])
async def test_an_entity_with_an_undecided_transaction_is_only_unavailable(start, attempt, expected):
    system, _ = await start()
    cause = system.region.services.blocked["outages.tally/a"] = JournalUnavailable("Partition 1 is unavailable.")
    call = system.get(Tally, "a").add(1)
    call.attempt = attempt
    with pytest.raises(expected, match="Partition 1") as raised:
        await call
    assert type(raised.value) is expected
    assert cause.__traceback__ is None
    assert not system.counters.recovery_failures


@faults
async def test_admission_of_transactions(start, fault):
    system, database = await start(sharding={"entities_max": 40})
    dead, (one, other) = tallies(system, 1, 60), tallies(system, 0, 2)
    with outage(database, fault):
        stalled = begun(atomically(dead[n].add(1), dead[n + 30].add(1), deadline_s=30) for n in range(30))
        await asyncio.sleep(0.001)
        assert await promptly(atomically(one.add(1), other.add(1))) == (1, 1)
        await until(lambda: system.partition_problems)
        with pytest.raises(Unavailable, match="Partition 1"):
            await atomically(one.add(1), dead[0].add(1), deadline_s=1)
    assert await stalled == [(1, 1)] * 30


# ------------------------------------------------------------------------------------------------------------ workflows


@faults
async def test_history_reads(start, fault):
    system, database = await start()
    reads = HistoryReads(system.store)
    with outage(database, fault):
        live, dead = (begun(reads.read_events(f"a/{id}", after=0, limit=1) for id in ids_in(n, 2, "a")) for n in (0, 1))
        assert not any(page.sequences for page in await promptly(live))
    await dead


@faults
@pytest.mark.parametrize("number", [2, 12], ids=["uncounted", "unloaded"])
async def test_runs_that_call_into_the_partition_leave_room(start, fault, number):
    system, database = await start(workflows={"runs_max": 2})
    (live, *callers), (own, *firsts) = runs(system, adding, 0, number + 1), ids_in(0, number + 1)
    with outage(database, fault):
        for run, *ids in zip(callers, firsts, ids_in(1, number), strict=True):
            await run.start(ids)
        await asyncio.sleep(0 if number == 2 else 5)
        assert await promptly(live([own])) == 1
        assert system.runner.under_way <= 4
    assert await begun(run.result() for run in callers) == [2] * number
    assert {entry.value for entry in system.view(Tally.total).items().values()} == {1}


async def test_an_unloaded_run_keeps_its_timer(start):
    system, database = await start(workflows={"runs_max": 1})
    with outage(database, "frozen"):
        async with asyncio.timeout(25):
            assert await begun(run(*ids_in(1, 1)) for run in runs(system, impatient, 0, 6)) == ["late"] * 6


@faults
@pytest.mark.parametrize("limit", ["runs_max", "functions_max"])
async def test_runs_in_the_partition_leave_room_and_lose_no_attempt(start, fault, limit):
    system, database = await start(workflows={limit: 2})
    dead = runs(system, outages_retried, 1, 4)
    ATTEMPTS.clear()
    await begun(run.start(run.name) for run in dead)
    await until(lambda: ATTEMPTS)
    with outage(database, fault):
        await asyncio.sleep(0.05)
        await promptly(runs(system, stepping, 0, 1)[0]())
    assert await begun(run.result() for run in dead) == [None] * 4
    assert [ATTEMPTS.count(run.name) for run in dead] == [2] * 4


@faults
async def test_retention(start, fault):
    """A scan of all partitions would stop, as in https://github.com/vitessio/vitess/issues/2713."""
    system, database = await start()
    await begun(run() for n in (0, 1) for run in runs(system, stepping, n, 1))
    with outage(database, fault):
        await until(lambda: asyncio.sleep(1, system.counters.runs_expired == 1))
    await until(lambda: asyncio.sleep(1, system.counters.runs_expired == 2))


@faults
async def test_a_pool_gives_no_slot_to_runs_in_the_partition(start, fault):
    system, database = await start(workflows={"pools": "workers"})
    dead, (live,) = runs(system, outages_pooled, 1, 10), runs(system, outages_pooled, 0, 1)
    await begun(run.start() for run in dead)
    await asyncio.sleep(1)
    with outage(database, fault):
        await until(lambda: system.partition_problems)
        async with Worker(system, {POOL: 1}):
            assert await promptly(live()) == 1
    async with Worker(system, {POOL: 1}), asyncio.timeout(60):
        assert await begun(run.result() for run in dead) == [1] * 10


@faults
async def test_a_pool_in_the_partition_stops_no_other(start, fault, monkeypatch):
    monkeypatch.setattr(worker_links, "_CALLS_MAX", 1)
    system, database = await start(workflows={"pools": "workers", "runs_max": 2})
    dead = runs(system, outages_elsewhere, 0, 8)
    async with Worker(system, {POOL: 1, DEAD_POOL: 1}):
        with outage(database, fault):
            await begun(run.start() for run in dead)
            await asyncio.sleep(1)
            assert await promptly(runs(system, outages_pooled, 0, 1)[0]()) == 1
        assert await begun(run.result() for run in dead) == [1] * 8


@faults
async def test_a_limit_in_the_partition_stops_no_other(start, fault):
    system, database = await start(workflows={"runs_max": 2})
    live, *dead = runs(system, limited, 0, 7)
    with outage(database, fault):
        await begun(run.start(1) for run in dead)
        await asyncio.sleep(1)
        await promptly(live(0))
    assert await begun(run.result() for run in dead) == [None] * 6


@faults
async def test_a_schedule_goes_on_and_starts_the_delayed_runs_later(start, fault):
    system, database = await start()
    schedule = system.get(Schedule, id_in(0, "actorkit.schedule"))
    ATTEMPTS.clear()
    with outage(database, fault):
        await schedule.set(Cron("@every 2s", overlap="allow").runs(stepping))
        await asyncio.sleep(20)
        await schedule.pause()
        assert {shard_of(f"outages.stepping/{id}", SHARDS) % 2 for id in ATTEMPTS} == {0}
    await until(lambda: asyncio.sleep(1, len(ATTEMPTS) == len(set(ATTEMPTS)) == 10))


async def test_a_fail_over_concerns_only_the_streamed_output_of_its_partition(start):
    system, database = await start()
    features, both = system.region.services.features, [runs(system, talking, n, 1)[0] for n in (0, 1)]
    await features.turn_on("deletion")
    await begun(run() for run in both)
    tokens = [part.resume_token for run in both async for part in run.parts() if part.value == "a"]
    database.generation = 2
    rests = [[part.value async for part in run.parts(after=token)] for run, token in zip(both, tokens, strict=True)]
    assert rests == [["b"], ["a", "b"]]
    assert features.is_on("deletion")


# ------------------------------------------------------------------------------------------------------------- restarts


@faults
async def test_a_known_release_restarts_and_resumes_its_runs_and_views(start, fault):
    def shown():
        return {id: entry.value for id, entry in system.view(Tally.total).partial().items().items()}

    system, database = await start()
    (live, idle), (dead,) = ids_in(0, 2), ids_in(1, 1)
    await begun(system.get(Tally, id).add(1) for id in (idle, dead))
    await begun(runs(system, adding, n, 1)[0].start([live], 1) for n in (0, 1))
    await system.stop()
    with outage(database, fault), capture_logs() as logs:
        system, _ = await start()
        await until(lambda: shown() == {live: 1, idle: 1})
        assert system.read_model.not_ready
    assert any(each["event"] == "node.schemas_incomplete" and "Partition 1" in each["why"] for each in logs)
    await until(lambda: shown() == {live: 2, idle: 1, dead: 1} and not system.read_model.not_ready)


@faults
async def test_an_unknown_release_is_refused(actor_system, fault):
    store, databases = journal_of()
    for _ in range(2):
        with outage(databases[1], fault), pytest.raises(JournalUnavailable, match=r"release.*Partition 1"):
            await actor_system(Tally, journal=store, shards=SHARDS)
    await actor_system(Tally, journal=store, shards=SHARDS)


async def test_a_restarted_node_learns_the_paused_workflows_from_the_others(simulated_cluster):
    shard = shard_of(str(PAUSE_LIST), 12)
    count = next(n for n in (2, 3, 4) if shard % n)
    cluster = await simulated_cluster(Tally, nodes=2, partitions=count, shards=12)
    cluster.allow_errors("partition.unavailable")
    one, other = cluster.world.nodes
    await asyncio.sleep(2)
    await one.system.pause(talking)
    cluster.begin("store_freeze", partition=shard % count)
    cluster.crash(other.name)
    cluster.start(other.name)
    await until(lambda: asyncio.sleep(0.5, other.up and other.system.region.served_shards))
    async with asyncio.timeout(10):
        for served in other.system.region.served_shards:
            await cluster.get(stepping, *ids_in(served.number, 1, "outages.stepping", of=12, shards=12))()
    assert list(other.system.runner.pauses.paused) == ["outages.talking"]
    await cluster.heal()
