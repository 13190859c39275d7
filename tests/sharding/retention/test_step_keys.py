"""Step keys and the ids that a run makes survive a restore, and are new for an id that is reused after its removal."""

import asyncio
from copy import deepcopy
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import msgspec
import pytest

from actorkit import ActorSystem, Debounce, Rejected, Run, step, step_key, workflow
from actorkit.errors import JournalUnavailable
from actorkit.journal.memory import MemoryJournal
from actorkit.journal.reading.removed_ids import removal_counts
from actorkit.journal.sqlite import SqliteJournal
from actorkit.journal.tools.copying import copy_journal
from actorkit.workflow.storage import transitions
from tests.sharding.retention.kit import MovableClock, Notebook, faults_of

HOUR, DAY = 3600, 24 * 3600
KEEP = timedelta(hours=2)
BERLIN = ZoneInfo("Europe/Berlin")
CHARGES = []
FAILURES = []
BROKEN = set()


@pytest.fixture(autouse=True)
def _reset():
    for each in (CHARGES, FAILURES, BROKEN):
        each.clear()


class Next(msgspec.Struct):
    pass


@step
async def charge(what: str) -> str:
    if FAILURES:
        raise FAILURES.pop()
    CHARGES.append((what, step_key()))
    return step_key()


@workflow(name="keys.pay", keep=KEEP)
async def pay(run: Run, what: str = "") -> str:
    run.publish(what)
    return await charge(what)


@workflow(name="keys.order", keep=KEEP)
async def order(run: Run) -> tuple[str, str, str]:
    child = run.new_id()
    if run.id in BROKEN:
        await charge("bad")
        raise RuntimeError("a bug")
    return await charge("order"), child, await run.get(pay, child)("child")


@workflow(name="keys.plain")
async def plain(run: Run) -> str:
    return await charge("plain")


@workflow(name="keys.subscription", keep=KEEP)
async def subscription(run: Run, month: int) -> None:
    await charge(f"month {month} {run.new_id()}")
    await run.wait(Next)
    if month < 3:
        run.again(subscription, month + 1)


@workflow(name="keys.noting", keep=KEEP)
async def noting(run: Run) -> int:
    # The replay after the sleep makes the run ask the entity whether it has seen the step.
    await asyncio.sleep(HOUR)
    return await run.get(Notebook, "keys").note("x")


@workflow(name="keys.poking")
async def poking(run: Run) -> str:
    return await Debounce(pay, quiet=timedelta(seconds=5))(run, "doc", "debounced")


async def lose_and_repeat(actor_system, journal, lost, repeated=None):
    """Returns the results of some work, and of its repetition on a backup from before it."""
    results = []
    for store, work in ((deepcopy(journal), lost), (deepcopy(journal), repeated or lost)):
        system = await actor_system(Notebook, journal=store)
        results.append(await work(system))
        await system.stop()
    return results


async def after(actor_system, work, days=0):
    """Returns a journal on which this work was done some days ago."""
    system = await actor_system(Notebook)
    await work(system)
    await asyncio.sleep(days * DAY)
    await system.stop()
    return system.store


@pytest.mark.verifies("P23")
@pytest.mark.parametrize("flow", [plain, order])
async def test_a_lost_run_repeats_its_keys_and_ids_whatever_else_is_removed_meanwhile(actor_system, flow):
    async def repeated(system):
        await asyncio.gather(*(system.get(pay, f"other-{n}")() for n in range(10)))
        await asyncio.sleep(4 * HOUR)
        assert system.counters.runs_expired == 10
        return await system.get(flow, "x")()

    first, second = await lose_and_repeat(actor_system, MemoryJournal(), lambda s: s.get(flow, "x")(), repeated)
    assert first == second


@pytest.mark.verifies("P23")
async def test_each_use_of_an_id_has_keys_of_its_own_which_survive_a_restore(actor_system):
    async def work(system):
        results = []
        for _ in range(3):
            await asyncio.sleep(4 * HOUR)
            results.append(await system.get(order, "x")())
        return results

    # The backup still has the first run, so its removal is repeated too.
    journal = await after(actor_system, lambda system: system.get(order, "x")())
    first, second = await lose_and_repeat(actor_system, journal, work)
    assert first == second
    assert len({each for result in first for each in result}) == 9
    assert len(set(CHARGES)) == 8


async def test_the_keys_do_not_depend_on_how_far_the_removal_of_the_earlier_run_has_come(actor_system):
    class Interrupted(MemoryJournal):
        fails = False

        async def remove_records(self, removals):
            if self.fails:
                raise JournalUnavailable("the connection broke")
            return await super().remove_records(removals)

    async def work(system, *, fails=False):
        system.store.fails = fails
        await system.get(order, "x")()
        await asyncio.sleep(2.5 * HOUR)
        assert bool(await system.store.read_stream("keys.order/x", after=0, limit=1)) == fails
        return await system.get(order, "x")()

    first, second = await lose_and_repeat(actor_system, Interrupted(), work, lambda system: work(system, fails=True))
    assert first == second


async def test_a_run_is_not_removed_before_it_is_counted_and_is_counted_once(actor_system):
    class Uncertain(MemoryJournal):
        calls = 0

        async def write_id_pages(self, groups):
            self.calls += 1
            assert (await system.get(pay, "x").status()).phase == "done"
            if self.calls == 3:
                await super().write_id_pages(groups)
            raise JournalUnavailable("the connection broke")

    system = await actor_system(Notebook, journal=Uncertain())
    await system.get(pay, "x")()
    await asyncio.sleep(3 * HOUR)
    assert (await system.get(pay, "x").status()).phase == ""
    assert (system.store.calls, await removal_counts(system.store, ["keys.pay/x"])) == (3, [1])


async def test_a_run_waits_for_a_count_that_cannot_be_read(actor_system):
    class Away(MemoryJournal):
        failures = 0

        async def read_id_pages(self, fingerprints):
            if self.failures:
                self.failures -= 1
                raise JournalUnavailable("the connection broke")
            return await super().read_id_pages(fingerprints)

    system = await actor_system(Notebook, journal=Away())
    first = await system.get(pay, "x")()
    await asyncio.sleep(3 * HOUR)
    system.store.failures = 3
    assert await system.get(pay, "x")() != first
    assert system.store.failures == 0


async def test_later_histories_keep_their_keys_although_the_earlier_ones_took_other_events(actor_system):
    async def work(system, failures=0):
        CHARGES.clear()
        run = system.get(subscription, "ann")
        await run.start(0)
        for _ in range(4):
            await asyncio.sleep(60 * failures)
            FAILURES.extend([OSError("the bank is away")] * failures)
            await run.signal(Next())
        await run.result()
        FAILURES.clear()
        return list(CHARGES), len(await system.store.read_stream("keys.subscription/ann", after=0, limit=999))

    first, second = await lose_and_repeat(actor_system, MemoryJournal(), work, lambda system: work(system, 4))
    assert first[1] != second[1]
    assert first[0] == second[0]
    assert len({what[-32:] for what, _ in first[0]}) == len({key for _, key in first[0]}) == 4


async def test_a_replacement_repeats_its_keys_only_with_the_same_arguments(actor_system):
    async def replace(system, *replacements):
        keys = []
        for what in replacements:
            await system.get(pay, "x").replace(what)
            keys.append(await system.get(pay, "x").result())
        return keys

    journal = await after(actor_system, lambda system: system.get(pay, "x")("a"))
    first, second = await lose_and_repeat(
        actor_system, journal, lambda s: replace(s, "a", "a", "b"), lambda s: replace(s, "a", "a", "c")
    )
    assert first[:2] == second[:2]
    assert len({CHARGES[0][1], *first, *second}) == 5


@workflow(name="keys.dated")
async def dated(run: Run, what: str, at: list[datetime]) -> str:
    return await charge(what)


@workflow(name="keys.checkout")
async def checkout(run: Run, what: str) -> tuple[str, str, str, str]:
    kept = await run.get(pay, run.id)(what)
    return await charge(what), run.new_id(), kept, await run.get(dated, run.id)(what, [run.now])


@pytest.mark.verifies("P23")
@pytest.mark.parametrize(("what", "shared"), [("tea", 4), ("jam", 0)])
async def test_a_lost_id_repeats_its_keys_only_with_the_same_arguments(actor_system, what, shared):
    async def later(system):
        await asyncio.sleep(60)
        return await system.get(checkout, "1")(what)

    first, second = await lose_and_repeat(actor_system, MemoryJournal(), lambda s: s.get(checkout, "1")("tea"), later)
    assert len(set(first) & set(second)) == shared


@workflow(name="keys.booking")
async def booking(run: Run, hour: int) -> str:
    return await run.get(dated, run.id)("room", [datetime(2030, 1, 1, hour, tzinfo=UTC), run.now])


async def test_children_for_different_appointments_have_different_keys(actor_system):
    first, second = await lose_and_repeat(
        actor_system, MemoryJournal(), lambda s: s.get(booking, "1")(9), lambda s: s.get(booking, "1")(10)
    )
    assert first != second


@workflow(name="keys.trade")
async def trade(run: Run, at: datetime, rounds: int) -> str:
    if rounds:
        run.again(trade, at, rounds - 1)
    local = run.now.astimezone(BERLIN)
    return await run.get(dated, run.id)(f"sold at {run.now}", [at, local, local + timedelta(days=180)])


@pytest.mark.parametrize("rounds", [0, 1])
@pytest.mark.parametrize(("microsecond", "is_same"), [(1, True), (2, False)])
async def test_a_childs_keys_follow_its_orders_time_and_not_the_clock(actor_system, rounds, microsecond, is_same):
    at = datetime(2030, 1, 1, microsecond=1, tzinfo=UTC)

    async def place(system, at):
        await asyncio.sleep(60.123)
        return await system.get(trade, "1")(at, rounds)

    first, second = await lose_and_repeat(
        actor_system, MemoryJournal(), lambda s: place(s, at), lambda s: place(s, at.replace(microsecond=microsecond))
    )
    assert (first == second) is is_same


@pytest.mark.thorough
async def test_a_child_on_another_node_gets_its_parents_seed(simulated_cluster, monkeypatch):
    seeds = []
    work_of_child = transitions.work_of_child

    def noted(signature, beginning, parents_seed):
        seeds.append(parents_seed)
        return work_of_child(signature, beginning, parents_seed)

    monkeypatch.setattr(transitions, "work_of_child", noted)
    cluster = await simulated_cluster(nodes=2, shards=8)
    at = datetime(2030, 1, 1, tzinfo=UTC)
    await cluster.on("node-1", lambda system: asyncio.gather(*(system.get(trade, str(n))(at, 0) for n in range(12))))
    assert len(set(seeds) - {0}) == 12


async def test_a_rewind_changes_neither_ids_nor_keys(actor_system):
    async def rewound(system):
        BROKEN.add("x")
        await system.get(order, "x").start()
        await asyncio.sleep(60)
        BROKEN.clear()
        await system.get(order, "x").rewind("charge")
        return await system.get(order, "x").result()

    first, second = await lose_and_repeat(actor_system, MemoryJournal(), rewound, lambda s: s.get(order, "x")())
    assert first[1:] == second[1:]


async def test_the_commands_of_a_reused_id_act_again(actor_system):
    journal = MemoryJournal()
    system = await actor_system(Notebook, journal=journal)
    for count in (1, 2, 3):
        await system.get(noting, "x").start()
        await asyncio.sleep(HOUR + 60)
        assert await system.get(noting, "x").result() == count
        await asyncio.sleep(3 * HOUR)
        with pytest.raises(Rejected, match=r"/x .*retention"):
            await system.get(noting, "x").cancel()
    assert await faults_of(journal) == []


async def test_a_run_that_a_step_debounces_keeps_its_id(actor_system):
    async def work(system):
        id = await system.get(poking, "x")()
        await asyncio.sleep(60)
        return id, await system.get(pay, id).result()

    first, second = await lose_and_repeat(actor_system, MemoryJournal(), work)
    assert first == second


async def test_a_resume_token_of_a_removed_run_reads_the_next_run_from_its_start(actor_system):
    system = await actor_system(Notebook)
    run, token = system.get(pay, "x"), ""
    for what in ("first", "second", "third"):
        await run(what)
        (part,) = [part async for part in run.parts(after=token)]
        assert (part.offset, part.value) == (0, what)
        token = part.resume_token
        assert [part async for part in run.parts(after=token)] == []
        await asyncio.sleep(3 * HOUR)


async def test_a_resume_token_from_before_a_restore_gets_the_parts_that_replaced_the_lost_ones(actor_system):
    class Restored(MemoryJournal):
        generation = 2

    token = ""
    for journal, what in ((MemoryJournal(), "lost"), (Restored(), "repeated")):
        run = (await actor_system(Notebook, journal=journal)).get(pay, "x")
        await run(what)
        (part,) = [part async for part in run.parts(after=token)]
        assert (part.offset, part.value) == (0, what)
        token = part.resume_token


class TestOnDisk:
    @pytest.mark.thorough
    @pytest.mark.verifies("P23")
    @pytest.mark.parametrize("journal", ["sqlite", pytest.param("postgresql", marks=pytest.mark.slow)], indirect=True)
    async def test_a_copy_gives_the_keys_and_ids_of_the_original(self, journal, tmp_path):
        clock, original = MovableClock(), SqliteJournal(tmp_path / "original.db")

        async def run_and_remove(store):
            async with ActorSystem(store, entities=[Notebook], shards=1, clock=clock) as system:
                result = await system.get(order, "x")()
                clock.skip(days=2)
                await system.retention.sweep()
                assert (await system.get(order, "x").status()).phase == ""
                return result

        first = await run_and_remove(original)
        await original.open(None)
        try:
            assert await copy_journal(original, journal, in_use=False, progress=lambda *_: None)
        finally:
            await journal.close()
            await original.close()
        second = await run_and_remove(original)
        assert await run_and_remove(journal) == second
        third = await run_and_remove(journal)
        assert len({*first, *second, *third}) == 9

    async def test_the_same_run_makes_other_ids_and_keys_in_another_journal(self, tmp_path):
        ids = set()
        for name in "ab":
            async with ActorSystem(f"sqlite:///{tmp_path}/{name}.db", entities=[Notebook], shards=1) as system:
                ids.update(await system.get(checkout, "x")("tea"))
        assert len(ids) == 8
