"""`@workflow(keep=...)`, on virtual time."""

import asyncio
from contextlib import suppress
from datetime import timedelta

import msgspec
import pytest

from actorkit import Rejected, Run, step, step_key, workflow
from actorkit.errors import DeclarationError, JournalUnavailable
from actorkit.journal.memory import MemoryJournal
from actorkit.persistence.history import read_history
from tests.sharding.retention.kit import Notebook, faults_of, size_of

HOUR, DAY = 3600, 24 * 3600
KEEP = timedelta(days=2)
STEP_KEYS = []
BROKEN = set()


class Go(msgspec.Struct):
    last: bool = False


@step
async def remember_key() -> None:
    STEP_KEYS.append(step_key())


@workflow(name="retention.order", keep=KEEP)
async def order(run: Run, text: str, wait_s: float = 0) -> int:
    await remember_key()
    if wait_s:
        await asyncio.sleep(wait_s)
    if text == "reject":
        raise Rejected("no")
    if text == "hold":
        raise RuntimeError("a bug")
    return await run.get(Notebook, "orders").note(text)


@workflow(name="retention.forever")
async def forever(run: Run) -> None:
    await run.get(Notebook, "orders").note("forever")


@workflow(name="retention.stuck", keep=KEEP)
async def stuck(run: Run) -> None:
    notebook = run.get(Notebook, "stuck")
    await run.do(notebook.note("x"), undo=notebook.close(regret=True))
    raise Rejected("no")


@workflow(name="retention.ticker", keep=KEEP)
async def ticker(run: Run, count: int, until: int, every_s: float = HOUR) -> int:
    if count == until:
        return count
    run.publish(count)
    await asyncio.sleep(every_s)
    return run.again(ticker, count + 1, until, every_s)


@workflow(name="retention.inbox", keep=timedelta(minutes=10))
async def inbox(run: Run, count: int) -> int:
    if (await run.wait(Go)).last:
        return count
    await asyncio.sleep(HOUR)
    return run.again(inbox, count + 1)


@workflow(name="retention.parent")
async def parent(run: Run, how: str) -> int:
    child = run.get(ticker if how == "looping" else order, "child")
    if how == "looping":
        await child.start(0, 100)
    else:
        await child.start("by parent")
    await asyncio.sleep(8 * DAY)
    return await child.result()


@workflow(name="retention.fragile")
async def fragile(run: Run) -> int:
    if run.id in BROKEN:
        raise RuntimeError("a bad release")
    return await run.get(order, "child").result()


async def runs_in(system, workflow):
    return await system.store.streams(workflow.name, after="", limit=1000)


async def test_attributes_leave_with_their_run(actor_system):
    system = await actor_system(Notebook)
    run, search = system.get(order, "o"), system.runs(attributes={"customer": "acme"})
    await run.with_attributes(customer="acme")("first")
    assert len((await search.page()).runs) == 1
    await asyncio.sleep(2 * DAY + 2 * HOUR)
    await run("second")
    assert (await search.page()).runs == []
    assert (await run.status()).attributes == {}


async def test_a_finished_run_is_removed_once_it_is_old_enough_and_its_id_can_run_again(actor_system):
    system = await actor_system(Notebook)
    STEP_KEYS.clear()
    run = system.get(order, "o")
    await run.start("first", DAY)
    await asyncio.sleep(3 * DAY - 60)
    assert await run("first", DAY) == 1
    await asyncio.sleep(HOUR + 120)
    assert (await run.status()).phase == ""
    assert [listed async for listed in system.runs(order)] == []
    assert await runs_in(system, order) == []
    with pytest.raises(Rejected):
        await run.result()

    await run.start("first", DAY)
    await asyncio.sleep(DAY + 60)
    assert await run.result() == 2
    assert len(set(STEP_KEYS)) == 2
    assert system.counters.runs_expired == 1
    assert await faults_of(system.store) == []


async def test_only_done_and_rejected_runs_of_workflows_with_keep_are_removed(actor_system):
    system = await actor_system(Notebook)
    for text in ("done", "reject", "hold"):
        await system.get(order, text).start(text)
    await system.get(order, "waiting").start("late", 100 * DAY)
    await system.get(forever, "f").start()
    await system.get(stuck, "s").start()
    await asyncio.sleep(10 * DAY)
    assert await system.store.count_runs() == {
        (order.name, "held"): 1,
        (order.name, "waiting"): 1,
        (forever.name, "done"): 1,
        (stuck.name, "stuck"): 1,
    }
    assert await system.get(Notebook, "orders").read() in (["done", "forever"], ["forever", "done"])


async def test_keep_applies_to_runs_that_finished_before_it_was_set(actor_system, monkeypatch):
    monkeypatch.setattr(order.runs, "__keep__", None)
    system = await actor_system(Notebook)
    await system.get(order, "o")("old")
    await asyncio.sleep(10 * DAY)
    await system.stop()
    assert "retention" not in system.store._features
    monkeypatch.undo()
    system = await actor_system(Notebook, journal=system.store)
    await asyncio.sleep(60)
    assert await runs_in(system, order) == []


async def test_a_removed_id_gets_new_step_keys_even_after_keep_was_taken_away(actor_system, monkeypatch):
    STEP_KEYS.clear()
    journal = MemoryJournal()
    for keep, starts in ((None, True), (KEEP, False), (None, True)):
        monkeypatch.setattr(order.runs, "__keep__", keep)
        system = await actor_system(Notebook, journal=journal)
        if starts:
            await system.get(order, "o")("x")
        await asyncio.sleep(3 * DAY)
        await system.stop()
    assert len(set(STEP_KEYS)) == 2


@pytest.mark.thorough
async def test_steady_work_reaches_a_steady_size(actor_system):
    system = await actor_system(Notebook)
    await system.get(ticker, "t").start(0, 10_000, 4 * HOUR)
    sizes = []
    for day in range(12):
        for n in range(6):
            await system.get(ticker, f"{day}-{n}").start(0, 1)
            await asyncio.sleep(4 * HOUR)
        sizes.append(await size_of(system.store))
    assert sizes[0] < sizes[3]
    assert max(sizes[8:]) <= max(sizes[3:7]) * 1.1
    assert await faults_of(system.store) == []


@pytest.mark.thorough
async def test_a_run_goes_on_and_can_be_read_after_its_earlier_histories_are_removed(actor_system):
    system = await actor_system(Notebook)
    await system.get(ticker, "t").start(0, 100)
    await asyncio.sleep(90.5 * HOUR)
    stream = "retention.ticker/t"
    events = await system.store.read_stream(stream, after=0, limit=10_000)
    age_s = (actor_system.clock.wall_us() - events[0].time_us) / 1e6
    assert 2 * DAY <= age_s <= 2 * DAY * 17 / 16 + 2 * HOUR
    history = [each async for each in read_history(system.store, stream, ticker.runs.entity_type, after=0)]
    assert [each.version for each in history] == [event.sequence for event in events]
    await system.stop()

    system = await actor_system(Notebook, journal=system.store)
    run = system.get(ticker, "t")
    await asyncio.sleep(10 * HOUR)
    parts = [(part.offset, part.value) async for part in run.parts()]
    assert parts == [(n, n) for n in range(parts[0][0], 100)]
    assert 48 <= parts[0][0] <= 53
    assert await run(0, 100) == 100
    await asyncio.sleep(3 * DAY)
    assert await size_of(system.store) <= 4


async def test_a_history_of_many_records_is_removed_in_pieces_that_survive_interruptions(actor_system):
    class Interrupting(MemoryJournal):
        calls = 0

        async def remove_records(self, removals):
            self.calls += 1
            results = await super().remove_records(removals)
            assert await faults_of(self) == []
            if self.calls % 2:
                raise JournalUnavailable("the connection broke")
            return results

    system = await actor_system(Notebook, journal=Interrupting())
    await system.get(ticker, "t").start(0, 60, 10)
    await asyncio.sleep(2 * DAY + 2 * HOUR)
    await system.stop()
    system = await actor_system(Notebook, journal=system.store)
    assert (await system.get(ticker, "t").status()).phase == ""
    await asyncio.sleep(3 * DAY)
    assert system.store.calls > 2
    assert await runs_in(system, ticker) == []


@pytest.mark.thorough
async def test_a_callers_key_outlasts_a_short_keep(actor_system):
    system = await actor_system(Notebook)
    run = system.get(inbox, "i")
    await run.start(0)
    for _ in range(12):
        await run.signal.options(idempotency_key="once")(Go())
        await asyncio.sleep(2 * HOUR)
    await run.signal.options(idempotency_key="last")(Go(last=True))
    await asyncio.sleep(23 * HOUR)
    assert await run.result() == 1
    await asyncio.sleep(5 * HOUR)
    assert await runs_in(system, inbox) == []


@pytest.mark.thorough
@pytest.mark.parametrize(("how", "result"), [("starts", 1), ("looping", 100)])
async def test_a_child_is_kept_while_the_parent_that_started_it_runs(actor_system, how, result):
    system = await actor_system(Notebook)
    await system.get(parent, "p").start(how)
    await asyncio.sleep(7 * DAY)
    if how == "looping":
        assert len(await system.store.read_stream("retention.ticker/child", after=0, limit=1000)) < 20
    await asyncio.sleep(DAY + 60)
    assert await system.get(parent, "p").result() == result
    await asyncio.sleep(3 * HOUR)
    assert await runs_in(system, order) + await runs_in(system, ticker) == []


@pytest.mark.thorough
async def test_a_child_is_kept_while_a_parent_that_waits_for_it_is_held(actor_system):
    system = await actor_system(Notebook)
    await system.get(order, "child").start("by somebody else", DAY)
    await system.get(fragile, "p").start()
    await asyncio.sleep(HOUR)
    BROKEN.add("p")
    await asyncio.sleep(10 * DAY)
    assert (await system.get(fragile, "p").status()).phase == "held"
    BROKEN.clear()
    await system.stop()
    system = await actor_system(Notebook, journal=system.store)
    assert await system.get(fragile, "p").result() == 1
    await asyncio.sleep(3 * HOUR)
    assert await runs_in(system, order) == []


async def test_a_run_that_is_replaced_during_the_sweep_stays(actor_system):
    class Racing(MemoryJournal):
        async def recent_keys(self, stream, **options):
            await system.get(order, "o").replace("second")
            await system.get(order, "o").result()
            return await super().recent_keys(stream, **options)

    system = await actor_system(Notebook, journal=Racing())
    await system.get(order, "o")("first")
    await asyncio.sleep(3 * DAY)
    assert await system.get(order, "o").result() == 2


async def test_a_run_that_starts_while_its_records_are_removed_runs_once(actor_system):
    class Racing(MemoryJournal):
        starts_before = True

        async def remove_records(self, removals):
            if self.starts_before:
                await system.get(order, "o")("again")
            results = await super().remove_records(removals)
            if not self.starts_before and any(removal.whole for removal in removals):
                await system.get(order, "o")("once more")
            self.starts_before = False
            return results

    system = await actor_system(Notebook, journal=Racing())
    await system.get(order, "o")("first")
    await asyncio.sleep(5 * DAY)
    assert await system.get(Notebook, "orders").read() == ["first", "again", "once more"]
    assert await system.get(order, "o").result() == 3
    assert await faults_of(system.store) == []


@workflow(name="retention.brief", keep=timedelta(seconds=40))
async def brief(run: Run) -> int:
    return await run.get(Notebook, run.id).note("once")


@pytest.mark.slow
async def test_a_cluster_removes_every_run_through_a_crash(simulated_cluster):
    cluster = await simulated_cluster(Notebook, nodes=3)
    for name in map(str, range(12)):
        assert await cluster.surely(lambda name=name: cluster.get(brief, name)()) == 1
    await asyncio.sleep(41)
    cluster.crash(cluster.world.nodes[0].name)
    await asyncio.sleep(10)
    await cluster.heal()
    await asyncio.sleep(60)
    assert await cluster.world.nodes[0].system.store.streams(brief.name, after="", limit=100) == []


@pytest.mark.parametrize("keep", [90, "90d", timedelta(0), timedelta(days=-1)])
def test_keep_must_be_a_positive_timedelta(keep):
    with pytest.raises(DeclarationError, match="keep"):

        @workflow(keep=keep)
        async def wrong(run: Run) -> None: ...


@workflow(name="retention.launcher", keep=timedelta(hours=1))
async def launcher(run: Run) -> None:
    await run.get(order, "child").start("orphan", DAY)
    with suppress(TimeoutError):
        async with asyncio.timeout(60):
            await run.get(order, "watched").result()


async def test_children_outlive_their_removed_parent_and_a_terminated_run_is_removed(actor_system):
    system = await actor_system(Notebook)
    for id in ("watched", "terminated"):
        await system.get(order, id).start(id, DAY)
    await system.get(launcher, "l").start()
    await asyncio.sleep(2 * HOUR)
    assert await runs_in(system, launcher) == []
    await system.get(order, "terminated").terminate()
    await asyncio.sleep(4 * DAY)
    assert sorted(await system.get(Notebook, "orders").read()) == ["orphan", "watched"]
    assert await runs_in(system, order) + await runs_in(system, launcher) == []
    assert await system.store.read_rejected(after=0, limit=9) == []
