"""Alerts of one node and of a cluster. The nodes run on virtual time, and are scraped every 30 s of it."""

import asyncio
from contextlib import suppress

import pytest
from msgspec.structs import replace

from actorkit import CallError, Rejected, SystemSettings, atomically
from actorkit.cluster.settings import ClusterSettings
from actorkit.errors import JournalUnavailable
from actorkit.journal.memory import MemoryJournal
from actorkit.journal.records import Refused
from actorkit.readmodel.settings import ReadModelSettings
from actorkit.testing.faulty_journal import BatchFault, FaultyJournal, Spoil
from actorkit.testing.systems import ALONE
from tests.alerts.app import AlertShelf, AlertTill, alert_order, scenario
from tests.partitions.operated import SHARDS, id_in, journal_of
from tests.support.tuning import tuned

pytestmark = pytest.mark.thorough

RETRYING = replace(ALONE, sharding=tuned(ALONE.sharding, due_poll_s=10.0))
CALM = SystemSettings(
    cluster=tuned(ClusterSettings, lease_s=15.0, announce_s=5.0),
    readmodel=tuned(ReadModelSettings, round_s=1.0, position_s=60.0),
)
"""Fewer heartbeats than by default, so that minutes pass quickly."""


class SlowJournal(FaultyJournal):
    delay_s = 0.0

    async def append(self, batch):
        await asyncio.sleep(self.delay_s)
        return await super().append(batch)


@pytest.fixture
def journal():
    return SlowJournal(MemoryJournal())


@pytest.fixture
def start(actor_system, prometheus, journal):
    """Starts the one node, after stopping its predecessor. Prometheus knows both as the same instance."""
    running = []

    async def start(settings=RETRYING):
        while running:
            await running.pop().stop()
        running.append(await actor_system(AlertTill, journal=journal, settings=settings, shards=2))
        await running[0].served()
        return prometheus.watch(running[0])

    return start


async def healthy(prometheus, load=None, minutes=2):
    await prometheus.passes(minutes, load)
    prometheus.stayed()


async def fails(call):
    with pytest.raises(CallError):
        await call


# -------------------------------------------------------------------------------------------------------------- nodes


async def test_a_working_node_raises_no_alert(prometheus, start):
    system, orders = await start(), iter(range(1000))

    async def load():
        await system.get(AlertTill, "a").tell("b")
        await system.get(AlertTill, "a").plan(2)
        await system.get(alert_order, str(next(orders))).start()

    await healthy(prometheus, load, minutes=20)
    assert await system.get(AlertTill, "b").cents() == 40
    assert system.counters.runs_expired
    await healthy(prometheus, minutes=20)


@scenario("NodeDown", "NoMetrics")
@pytest.mark.parametrize("job", ["actorkit", "pods"])
async def test_the_only_node_is_down(prometheus, start, job):
    prometheus.job = job
    system = await start()
    await healthy(prometheus)
    await system.stop()
    prometheus.watch(None)
    await prometheus.passes(3)
    prometheus.firing("NodeDown")
    await prometheus.passes(3)
    prometheus.firing("NodeDown", "NoMetrics")
    await start()
    await healthy(prometheus)


async def test_a_node_that_was_never_scraped_is_down(prometheus, actor_system):
    prometheus.watch(None)
    await prometheus.passes(6)
    prometheus.firing("NodeDown", "NoMetrics")


async def test_every_third_scrape_fails(prometheus, start):
    system = await start()
    for _ in range(6):
        prometheus.watch(None)
        await prometheus.passes(0.5)
        prometheus.watch(system)
        await prometheus.passes(1)
    prometheus.firing("NodeDown")
    await prometheus.passes(10)
    prometheus.firing()


async def test_a_target_of_another_service_is_not_a_node(prometheus, start):
    prometheus.job = "pods"
    prometheus.watch(None, "mail-server")
    await start()
    await healthy(prometheus, minutes=6)


@scenario("TaskNotRunning", "TaskFailing")
async def test_a_cluster_task_keeps_failing_and_is_then_listed_nowhere(prometheus, actor_system, start):
    is_broken = False

    async def feed(system, fence):
        while not is_broken:
            await asyncio.sleep(10)
        raise OSError("The broker is down.")

    system = prometheus.watch(await actor_system(AlertTill, tasks=[feed]))
    await healthy(prometheus, minutes=6)
    is_broken = True
    await prometheus.passes(12)
    prometheus.firing("TaskNotRunning", "TaskFailing")
    is_broken = False
    await prometheus.passes(7)
    prometheus.firing()
    await system.stop()
    await start()
    await prometheus.passes(7)
    prometheus.firing("TaskNotRunning")


async def test_service_discovery_finds_no_node_any_more(prometheus, start):
    await start()
    await healthy(prometheus)
    prometheus.targets.clear()
    await prometheus.passes(6)
    prometheus.firing("NoMetrics")


@scenario("NodeRestarting")
async def test_a_node_keeps_restarting(prometheus, start):
    for _ in range(3):
        await start()
        await healthy(prometheus)
    await start()
    await prometheus.passes(1)
    prometheus.firing("NodeRestarting")
    await prometheus.passes(15)
    prometheus.firing()


@scenario("NodeNotReady")
async def test_a_node_leaves_and_never_stops(prometheus, start):
    system = await start()
    await healthy(prometheus)
    await system.leave()
    await prometheus.passes(11)
    prometheus.firing("NodeNotReady")
    await start()
    await healthy(prometheus)


# ------------------------------------------------------------------------------------------------------------ journal


@scenario("PartitionDown", "PartitionNotWritable")
async def test_a_partition_fails(prometheus, actor_system):
    journal, databases = journal_of()
    system = prometheus.watch(await actor_system(AlertTill, journal=journal, settings=RETRYING, shards=SHARDS))
    await healthy(prometheus, minutes=1)
    for fault, alert in ("down", "Down"), ("frozen", "Down"), ("no standby", "NotWritable"):
        databases[1].fault = fault
        await prometheus.passes(1.5)
        prometheus.firing(f"Partition{alert}", partition="1")
        assert system.ready is None
        databases[1].fault = ""
        await healthy(prometheus, minutes=0.5)


async def test_a_partition_that_is_down_neither_resolves_nor_hides_alerts(prometheus, actor_system):
    journal, databases = journal_of()
    system = prometheus.watch(await actor_system(AlertTill, journal=journal, settings=RETRYING, shards=SHARDS))
    await system.get(alert_order, id_in(1, "alert_order")).start(cancelled=True)
    await prometheus.passes(1.5)
    prometheus.firing("RunsStuck")
    databases[1].fault = "down"
    await prometheus.passes(1.5)
    prometheus.firing("RunsStuck", "PartitionDown")
    for prefix in "ab":
        await system.get(alert_order, id_in(0, "alert_order", prefix)).start(cancelled=True)
    await prometheus.passes(1.5)
    assert (prometheus.last("runs_newly_stuck"), prometheus.last("journal_reads_failing")) == (2, 1)


@scenario("CommitsFailing")
@pytest.mark.parametrize("fault", [BatchFault.UNAVAILABLE, BatchFault.HANG_LOST])
async def test_commits_fail_while_heartbeats_succeed(prometheus, start, journal, fault):
    sell = (await start()).get(AlertTill, "a").sell
    await prometheus.passes(1, sell)
    journal.faults.append(BatchFault.UNAVAILABLE)
    await healthy(prometheus, sell, minutes=7)
    journal.on_append = lambda _: fault
    await prometheus.passes(7, sell)
    prometheus.firing("CommitsFailing")
    journal.on_append = None
    await journal.release_hung()
    await prometheus.passes(6, sell)
    prometheus.firing()


@scenario("JournalReadsFailing")
async def test_reads_fail_while_heartbeats_succeed(prometheus, start, journal):
    await start()
    await healthy(prometheus)
    journal.on_read = lambda name: JournalUnavailable("no connection") if name.startswith(("read", "count")) else None
    await prometheus.passes(7)
    prometheus.firing("JournalReadsFailing")
    journal.on_read = None
    await prometheus.passes(1)
    prometheus.firing()


@scenario("ShardsUnserved")
@pytest.mark.parametrize("when", ["at the start", "after a commit in doubt"])
async def test_a_node_cannot_acquire_its_shards(prometheus, start, actor_system, journal, when):
    system = await start()
    await healthy(prometheus)
    journal.on_read = lambda name: JournalUnavailable("lock timeout") if name == "acquire" else None
    if when == "at the start":
        await system.stop()
        prometheus.watch(await actor_system(AlertTill, journal=journal, settings=RETRYING, shards=2))
    else:
        journal.faults.append(BatchFault.UNCERTAIN_LOST)
        await fails(system.get(AlertTill, "a").sell())
    await prometheus.passes(2)
    prometheus.firing("ShardsUnserved")
    journal.on_read = None
    await prometheus.passes(1)
    prometheus.firing()


@scenario("SlowCommits", "SlowCommands")
async def test_the_disk_gets_slower(prometheus, start, journal):
    sell = (await start()).get(AlertTill, "a").sell
    await healthy(prometheus, sell)
    for journal.delay_s, alerts in (0.04, ()), (0.3, ("SlowCommits",)), (1.5, ("SlowCommits", "SlowCommands")):
        await prometheus.passes(11, sell)
        prometheus.firing(*alerts)
    journal.delay_s = 0
    await prometheus.passes(6, sell)
    prometheus.firing()


@scenario("RetentionFailing")
async def test_retention_cannot_remove_records(prometheus, start, journal):
    system = await start()
    await system.get(alert_order, "a").start()
    await healthy(prometheus)
    journal.on_read = lambda name: JournalUnavailable("permission denied") if name == "remove_records" else None
    await prometheus.passes(37)
    prometheus.firing("RetentionFailing")
    journal.on_read = None
    await prometheus.passes(2)
    prometheus.firing()
    assert system.counters.records_removed


# ----------------------------------------------------------------------------------------------------------- entities


@scenario("HandlerFailures")
@pytest.mark.parametrize("minutes_before", [0, 11], ids=["before the first scrape", "later"])
async def test_a_handler_raises_once(prometheus, start, defects, minutes_before):
    system = await start()
    await prometheus.passes(minutes_before)
    defects.add("sell")
    await fails(system.get(AlertTill, "a").sell())
    await prometheus.passes(9)
    prometheus.firing("HandlerFailures")
    await prometheus.passes(2)
    prometheus.firing()


@scenario("RecoveryFailures")
async def test_a_recovery_fails_at_each_start_before_the_first_scrape(prometheus, start, defects):
    """The counter has the value 1 in every sample, so Prometheus sees neither an increase nor a reset."""
    await (await start()).get(AlertTill, "a").sell()
    defects.add("applies")
    for _ in range(2):
        await fails((await start()).get(AlertTill, "a").cents())
        await prometheus.passes(9)
        prometheus.stayed("RecoveryFailures")
        await prometheus.passes(2)
        prometheus.firing()


async def test_a_recovery_fails_on_an_old_node(prometheus, start, defects):
    await (await start()).get(AlertTill, "a").sell()
    system = await start()
    await healthy(prometheus, minutes=11)
    defects.add("applies")
    await fails(system.get(AlertTill, "a").cents())
    await prometheus.passes(1)
    prometheus.firing("RecoveryFailures")


@scenario("EntitiesBlocked")
async def test_a_committed_transaction_cannot_be_stored_at_one_entity(prometheus, start, journal):
    system = await start()
    first, second = system.get(AlertTill, "a"), system.get(AlertTill, "b")
    await healthy(prometheus, lambda: atomically(first.sell(), second.sell()))
    assert prometheus.value("transaction_completed_total") == 4
    journal.on_append = lambda _: Spoil(lambda append: append.fulfils, Refused("no room"))
    with suppress(CallError):
        await atomically(first.sell(), second.sell())
    await prometheus.passes(2)
    prometheus.firing("EntitiesBlocked", "RecoveryFailures")
    journal.on_append = None
    await prometheus.passes(12)
    prometheus.firing()
    assert prometheus.value("transaction_promises_recovered_total") == 1


async def test_a_rejected_command_is_no_failure(prometheus, start, defects):
    defects.add("closed")
    system = await start()
    await healthy(prometheus, system.get(AlertTill, "a").sell)
    assert system.counters.rejected == 4


# ----------------------------------------------------------------------------------------------------------- messages


@scenario("MessagesDeadLettered")
async def test_a_dead_letter_alerts_until_it_is_resolved(prometheus, start, journal, defects):
    system = await start()
    await healthy(prometheus)
    defects.add("closed")
    await system.get(AlertTill, "a").tell("b")
    await prometheus.passes(15)
    prometheus.stayed("MessagesDeadLettered")
    system = await start()
    await prometheus.passes(12)
    prometheus.firing("MessagesDeadLettered")
    defects.clear()
    (letter,) = await journal.read_rejected(after=0, limit=2)
    await journal.retry_rejected(letter.id)
    await prometheus.passes(1)
    prometheus.firing()


@scenario("DeliveriesFailing")
@pytest.mark.parametrize("kind", ["message", "reminder"])
async def test_a_delivery_alerts_also_while_its_retries_are_far_apart(prometheus, start, defects, kind):
    till = (await start()).get(AlertTill, "a")
    await healthy(prometheus)
    defects.add("sell")
    await (till.tell("b") if kind == "message" else till.plan(1))
    await prometheus.passes(11)
    prometheus.firing("DeliveriesFailing", "HandlerFailures")
    # The attempts come after 8.5, 17 and 34 minutes.
    await prometheus.passes(17)
    prometheus.firing("DeliveriesFailing")
    defects.clear()
    await prometheus.passes(6)
    prometheus.stayed("DeliveriesFailing")
    await prometheus.passes(1)
    prometheus.firing()


@scenario("MessagesLate")
async def test_more_reminders_are_due_than_the_node_handles(prometheus, start, journal):
    system = await start(replace(RETRYING, sharding=replace(RETRYING.sharding, deliveries_max=1)))
    await healthy(prometheus, lambda: system.get(AlertTill, "a").plan(1))
    await system.get(AlertTill, "a").plan(200)
    journal.delay_s = 4.0
    await prometheus.passes(12)
    prometheus.firing("MessagesLate", "SlowCommits", "SlowCommands")
    journal.delay_s = 0
    await prometheus.passes(6)
    prometheus.firing()


# ---------------------------------------------------------------------------------------------------------- workflows


@scenario("RunsHeld")
async def test_a_run_is_held(prometheus, start, defects):
    system = await start()
    await healthy(prometheus)
    defects.add("workflow")
    await system.get(alert_order, "a").start()
    await prometheus.passes(12)
    prometheus.firing("RunsHeld")
    defects.clear()
    await start()
    await prometheus.passes(2)
    prometheus.firing()


@scenario("StepsFailing")
async def test_a_step_keeps_failing(prometheus, start, defects):
    system = await start()
    await healthy(prometheus)
    defects.add("charge")
    await system.get(alert_order, "a").start()
    await prometheus.passes(3)
    prometheus.firing("StepsFailing")
    defects.clear()
    await prometheus.passes(3)
    prometheus.firing()


@scenario("RunsStuck")
async def test_a_compensation_is_rejected(prometheus, start):
    run = (await start()).get(alert_order, "a")
    await healthy(prometheus)
    await run.start(cancelled=True)
    with suppress(Rejected, CallError):
        await run.result()
    await start()
    await prometheus.passes(1)
    prometheus.firing("RunsStuck")
    await prometheus.passes(60)
    prometheus.firing()


# ------------------------------------------------------------------------------------------------------------ cluster


@pytest.fixture
def cluster_of(simulated_cluster, prometheus):
    async def cluster_of(settings=CALM):
        cluster = await simulated_cluster(AlertShelf, nodes=2, shards=2, settings=settings)
        for name in "abcd":
            await cluster.surely(cluster.get(AlertShelf, name).sell)
        prometheus.watch_cluster(cluster)
        await healthy(prometheus, minutes=1)
        return cluster

    return cluster_of


@pytest.mark.slow
@pytest.mark.heavy
async def test_a_cluster_with_the_default_settings_raises_no_alert_in_a_rolling_deploy(prometheus, cluster_of):
    cluster = await cluster_of(SystemSettings())
    for node in cluster.world.nodes:
        node.leave()
        await healthy(prometheus, minutes=1)
    assert [node.lives for node in cluster.world.nodes] == [2, 2]
    await healthy(prometheus, minutes=5)


@pytest.mark.slow
async def test_one_of_two_nodes_crashes(prometheus, cluster_of):
    cluster = await cluster_of()
    cluster.crash("node-1")
    await prometheus.passes(6)
    prometheus.firing("NodeDown")
    await cluster.heal()
    await healthy(prometheus, minutes=1)


@scenario("JournalUnreachable")
@pytest.mark.parametrize("intensity", [1.0, 0.0], ids=["refused", "silent"])
async def test_the_journal_is_unreachable(prometheus, cluster_of, intensity):
    cluster = await cluster_of()
    cluster.begin("store_unreachable", intensity=intensity)
    await prometheus.passes(2)
    prometheus.firing("JournalUnreachable")
    await cluster.heal()
    await prometheus.passes(1)
    prometheus.firing()


@pytest.mark.slow
@scenario("MemberUnreachable", "ReadModelBehind")
async def test_two_nodes_cannot_reach_each_other(prometheus, cluster_of):
    cluster = await cluster_of()
    cluster.partition("node-1")
    await prometheus.passes(7)
    prometheus.firing("MemberUnreachable", "ReadModelBehind")
    await cluster.heal()
    await prometheus.passes(1)
    prometheus.firing()
