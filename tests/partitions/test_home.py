"""Without home, a node goes on serving the other partitions, on virtual time."""

import asyncio
from datetime import timedelta

import pytest
from msgspec.structs import replace

from actorkit import Rejected, Run, SystemSettings, Worker, Workers, atomically, step, workflow
from actorkit._base.ids import PersistenceId
from actorkit.errors import JournalUnavailable, OutcomeUnknown, Unavailable
from actorkit.journal.memory import MemoryJournal
from actorkit.journal.records import IdPage
from actorkit.testing.forwarding import ForwardingStore
from tests.partitions.operated import SHARDS, id_in, journal_of
from tests.partitions.outages import Tally, begun, faults, ids_in, promptly
from tests.simulation.accounts import Account
from tests.support.tuning import tuned
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

POOL = id_in(1, "actorkit.pool", "homeless-")


@step
async def homeless_one() -> int:
    return 1


@step(on=Workers(POOL))
async def homeless_pooled() -> int:
    return 10


@workflow(name="homeless.adding")
async def adding(run: Run, id: str) -> int:
    await asyncio.sleep(0.01)
    return await run.get(Tally, id).add(await homeless_one())


@workflow(name="homeless.calling")
async def calling(run: Run, id: str) -> int:
    await asyncio.sleep(1)
    return await run.get(Tally, id).add(1)


@workflow(name="homeless.delegating")
async def delegating(run: Run) -> int:
    return await homeless_pooled()


@workflow(name="homeless.expiring", keep=timedelta(seconds=30))
async def expiring(run: Run, after_s: float = 0) -> int:
    await asyncio.sleep(after_s)
    return await homeless_one()


BEGUN: list[str] = []


@step
async def homeless_note(name: str) -> None:
    BEGUN.append(name)
    await asyncio.sleep(0.1)


@workflow(name="homeless.stepping")
async def stepping(run: Run) -> None:
    await homeless_note("first")
    await homeless_note("second")


@pytest.fixture
def journal():
    return journal_of()


@pytest.fixture
def start(actor_system, journal):
    async def start(store=journal[0], **groups):
        usual = SystemSettings()
        settings = replace(usual, **{name: tuned(getattr(usual, name), **each) for name, each in groups.items()})
        system = await actor_system(Tally, Account, journal=store, shards=SHARDS, settings=settings)
        await system.served()
        return system

    yield start
    for database in journal[1]:
        database.fault = ""


@pytest.fixture
def lose_home(journal):
    async def lose_home(system, fault="down"):
        journal[1][0].fault = fault
        await until(lambda: not system.clustering.cluster.valid() and 0 in system.partition_problems)
        await asyncio.sleep(1)

    return lose_home


def tally(system, partition, number=0):
    return system.get(Tally, ids_in(partition, number + 1)[number])


def runs(system, declared, number):
    name = system.get(declared, "a").name.partition("/")[0]
    return [system.get(declared, id) for id in ids_in(1, number, name)]


@faults
async def test_queries_rejections_transactions_and_views_go_on(start, lose_home, fault):
    system = await start()
    one, other = tally(system, 1), tally(system, 1, 1)
    await atomically(one.add(1), other.add(1))
    await lose_home(system, fault)
    assert await promptly(one.text(2)) == ["xx"]
    with pytest.raises(Rejected):
        await promptly(system.get(Account, id_in(1, "account")).move("too much", 99, "check late", ""))
    assert await promptly(atomically(one.add(1), other.add(2))) == (2, 3)
    assert await promptly(atomically(one.text(1), other.text(2))) == (["x"], ["xx"])
    assert system.view(Tally.total).get(ids_in(1, 1)[0]).value == 2


@faults
async def test_runs_start_and_end(start, lose_home, fault):
    system = await start(workflows={"pools": "workers"})
    before, during = runs(system, delegating, 2)
    async with Worker(system, {POOL: 1}):
        assert await before() == 10
        await lose_home(system, fault)
        assert await promptly(runs(system, adding, 1)[0](ids_in(1, 1)[0])) == 1
        assert await promptly(during()) == 10


async def test_a_former_owner_starts_no_step(start, journal, lose_home):
    """The first step ends while the shard still seems owned."""
    system = await start()
    await lose_home(system)
    BEGUN.clear()
    await runs(system, stepping, 1)[0].start()
    await until(lambda: BEGUN)
    other = journal[1][1].inner
    await other.take_leases({each.shard: each.epoch for each in await other.read_leases([1, 3])}, owner="other")
    await asyncio.sleep(3)
    assert BEGUN == ["first"]


async def test_a_run_that_has_moved_makes_no_call_that_waited_for_a_read(start, journal, lose_home):
    system = await start()
    await lose_home(system)
    shards = system.region.shards[1::2]
    await runs(system, calling, 1)[0].start(ids_in(1, 1)[0])
    await asyncio.sleep(0.9)
    journal[0].partitions.all[1].replicated = lambda *_, **__: asyncio.Event().wait()
    await asyncio.sleep(0.3)
    assert [then.__name__ for shard in shards for then in shard._waiters] == ["_call"]
    sent = system.region._order
    system.region.leases.excluded()
    assert system.region._order == sent


@faults
async def test_once_a_run_is_removed_only_new_runs_need_home(start, lose_home, fault):
    system = await start(persistence={"openings_max": 4, "recoveries_max": 1})
    removed, begun_before, *new = runs(system, expiring, 20)
    await removed()
    await asyncio.sleep(60)
    assert system.region.services.counters.runs_expired == 1
    await begun_before.start(20)
    await lose_home(system, fault)
    for error in await promptly(begun(run.start() for run in [removed, *new])):
        assert isinstance(error, Unavailable)
        assert "A new run needs home" in str(error)
    async with asyncio.timeout(30):
        assert await begun_before.result() == 1


@pytest.mark.parametrize("base", [0, 1], ids=["new journal", "retention before the counts"])
async def test_until_a_run_is_removed_new_runs_get_the_same_count_without_home(start, journal, lose_home, base):
    journal[1][0].inner._id_pages.write([[IdPage(0, 1, base, b"")]])
    system = await start()
    before, during = runs(system, expiring, 2)
    await before()
    await lose_home(system)
    assert await promptly(during()) == 1
    for run in before, during:
        assert system.region.memory.here[PersistenceId.parse(run.name)].state.removals == base


async def test_a_failed_recovery_is_retried_without_home(start, journal, lose_home):
    system = await start()
    await lose_home(system)
    journal[1][1].fault = "down"
    asyncio.get_running_loop().call_later(0.01, setattr, journal[1][1], "fault", "")
    assert await tally(system, 1).add(1) == 1


async def test_a_new_owner_knows_that_a_former_one_has_removed_runs(start, journal, lose_home):
    """The journal's features change after this node has started, and before it acquires the run's shard."""
    system = await start()
    await journal[0].use_feature("retention")
    await journal[0].use_feature("deletion")
    system.region.leases.excluded()
    await system.served()
    await lose_home(system)
    with pytest.raises(Unavailable, match="A new run needs home"):
        await runs(system, adding, 1)[0].start("a")


@faults
async def test_an_owner_raises_its_own_epoch(start, lose_home, fault):
    system = await start()
    one = tally(system, 1)
    await one.add(1)
    await lose_home(system, fault)
    shard = system.region.shard_of(f"outages.tally/{ids_in(1, 1)[0]}")
    shard.raise_epoch(epoch := shard.epoch)
    assert await promptly(one.add(1)) == 2
    assert shard.epoch == epoch + 1


@faults
async def test_a_time_out_names_its_partition(start, journal, lose_home, fault):
    system = await start()
    at_home, elsewhere = tally(system, 0), tally(system, 1)
    await begun([at_home.add(1), elsewhere.add(1)])
    journal[1][1].fault = "frozen"
    with pytest.raises(OutcomeUnknown, match=r"Partition 1 \(db1\)"):
        await elsewhere.add.options(deadline_s=0.3)(1)
    journal[1][1].fault = ""
    await lose_home(system, fault)
    for call in at_home.text(1), at_home.add(1), atomically(at_home.add(1), elsewhere.add(1)):
        with pytest.raises((Unavailable, OutcomeUnknown), match="Partition 0"):
            await call


@faults
async def test_a_node_is_ready_while_it_can_serve_another_partition(start, journal, fault):
    system = await start()
    await until(lambda: system.ready is None)
    journal[1][0].fault = fault
    for _ in range(200):
        assert system.ready is None
        await asyncio.sleep(0.05)
    assert list(system.partition_problems) == [0]
    journal[1][1].fault = fault
    await until(lambda: "Partition 0" in (system.ready or ""))
    journal[1][0].fault = ""
    await until(lambda: system.ready is None)


async def test_queries_share_their_confirmations(start, lose_home):
    system = await start()
    await lose_home(system)
    shard = system.region.shards[1]
    reads = shard.reads
    assert await begun(tally(system, 1, n % 10).text(1) for n in range(200)) == [["x"]] * 200
    assert shard.reads - reads <= 4


class NoHeartbeats(ForwardingStore):
    fails = False

    async def _forward(self, method, /, *args, **options):
        if self.fails and method == "heartbeat":
            raise JournalUnavailable("The table of members is locked.")
        return await super()._forward(method, *args, **options)


async def test_expired_queries_block_no_command_on_one_database(start):
    store = NoHeartbeats(MemoryJournal())
    system = await start(store, persistence={"calls_max": 4})
    one = system.get(Tally, "a")
    await one.add(1)
    store.fails = True
    await until(lambda: not system.clustering.cluster.valid())
    errors = await begun(one.text.options(deadline_s=1)(1) for _ in range(4))
    assert [type(each) for each in errors] == [Unavailable] * 4
    assert await promptly(one.add(1)) == 2
    error, total = await begun([one.text.options(deadline_s=1)(1), one.add(1)])
    assert isinstance(error, Unavailable)
    assert total == 3
    store.fails = False
