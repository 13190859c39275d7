"""Many entities wake together at a small cost each: their snapshots are frequent, and share writes and reads."""

import asyncio

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace
from structlog.testing import capture_logs

from actorkit import PersistentActor, State, applies, command, published
from actorkit.errors import JournalUnavailable
from actorkit.journal.memory import MemoryJournal
from actorkit.journal.partitioned.partition import Partition
from actorkit.journal.partitioned.store import PartitionedStore
from actorkit.persistence.recovering import snapshot_queue
from actorkit.persistence.settings import PersistenceSettings
from actorkit.testing.faulty_journal import FaultyJournal
from tests.persistence.diaries import Counting, Diary, Noted, ShownDiary, check_a_restart, for_all, node, sequences
from tests.support.loops import BoundedLoop
from tests.support.waiting import until


@pytest.mark.verifies("P7")
@pytest.mark.parametrize("entities", [100, pytest.param(10_000, marks=pytest.mark.heavy)])
async def test_a_restart_after_a_burst_costs_few_statements_events_and_look_ups(entities):
    await check_a_restart(MemoryJournal(), entities)


@pytest.mark.thorough
async def test_a_restart_costs_as_little_on_partitions():
    await check_a_restart(PartitionedStore([Partition(number, MemoryJournal()) for number in range(2)]), 1_000)


@pytest.mark.mutation
async def test_a_dropped_group_of_snapshots_is_noticed():
    class Dropping(MemoryJournal):
        groups = 0

        async def save_snapshots(self, snapshots, *, keep):
            self.groups += 1
            if self.groups != 2:
                await super().save_snapshots(snapshots, keep=keep)

    with pytest.raises(AssertionError, match="instead of each snapshot"):
        await check_a_restart(Dropping(), 1_000)


async def test_a_view_is_filled_from_snapshots_with_shared_reads():
    inner = MemoryJournal()
    async with node(inner, ShownDiary) as system:
        await for_all(system, 100, lambda diary: diary.note(100), ShownDiary)
        await for_all(system, 100, lambda diary: diary.note(2), ShownDiary)
    await inner.open(None)
    await inner.delete_snapshots("actorkit.views", limit=9_999)
    store = Counting(inner)
    async with node(store, ShownDiary) as system:
        view = system.view(ShownDiary.size)
        await view.caught_up()
        assert [view.get(str(number)).value for number in range(100)] == [102] * 100
        assert 0 < store.calls["read_tails"] <= 10
        assert store.calls["read_events"] == 0


def release(rate):
    class Total(State):
        total: int = 0

        @applies(Noted)
        def noted(self, event: Noted) -> None:
            self.total += rate

    class Meter(PersistentActor[Total, Noted], name="tests.warm.meter"):
        @command
        def note(self, events: int) -> int:
            self.emit(*[Noted()] * events)
            return self.state.total

        @published
        def total(self) -> int:
            return self.state.total

    return Meter


@pytest.mark.parametrize("last_events", [30, 100])
async def test_after_a_change_of_code_a_short_history_costs_three_reads(last_events):
    inner = MemoryJournal()
    old = release(1)
    async with node(inner, old) as system:
        for events in (100, 100, last_events):
            await system.get(old, "0").note(events)
            await until(lambda: system.snapshots.is_idle)
    store = Counting(inner)
    new = release(2)
    async with node(store, new) as system:
        view = system.view(new.total)
        await view.caught_up()
        assert view.get("0").value == 2 * (200 + last_events)
        assert [store.calls[name] for name in ("load_snapshots", "read_stream", "read_events")] == [2, 0, 1]
        store.calls.clear()
        assert await system.get(new, "0").note(1) == 2 * (201 + last_events)
        assert [store.calls[name] for name in ("load_snapshots", "read_stream", "read_events")] == [2, 0, 1]
    async with node(inner, new) as system:
        assert await system.get(new, "0").note(1) == 2 * (202 + last_events)
        assert system.counters.events_replayed == 1


# ------------------------------------------------------------------------------------------------------ the interval


async def snapshot_versions(store, events, text="", **persistence):
    """Returns the versions of all snapshots of an entity that takes ten events at a time."""
    async with node(store, snapshots_keep=99, **persistence) as system:
        for number in range(events // 10):
            await system.get(Diary, "0").note(10, "" if number else text)
            await until(lambda: system.snapshots.is_idle)
        found = await store.load_snapshots("tests.warm.diary/0", limit=99)
    return sorted(each.sequence for each in found)


@pytest.mark.parametrize(
    ("text_bytes", "versions"), [(0, [*range(100, 1_201, 100)]), (4_900, [100, 600, 1_100]), (20_000, [100, 1_100])]
)
async def test_a_smaller_state_gets_more_snapshots(text_bytes, versions):
    assert await snapshot_versions(MemoryJournal(), 1_200, "x" * text_bytes) == versions


@pytest.mark.parametrize(
    ("text_bytes", "every", "versions"), [(0, 0, []), (4_900, 100, [*range(100, 1_201, 100)]), (0, 1_100, [1_100])]
)
async def test_an_explicit_interval_holds_for_every_small_state(every, versions, text_bytes):
    assert await snapshot_versions(MemoryJournal(), 1_200, "x" * text_bytes, snapshot_every_events=every) == versions


def test_the_default_interval_is_a_number():
    assert PersistenceSettings().snapshot_every_events + 1 == 1_001


async def test_a_type_whose_snapshots_are_rebuilt_gets_no_early_ones(monkeypatch):
    async with node(MemoryJournal()):
        pass
    monkeypatch.setattr(Diary.entity_type.code, "is_doubted", True)
    assert await snapshot_versions(MemoryJournal(), 1_200) == [1_000]


# -------------------------------------------------------------------------------------------------------- the queue


@pytest.mark.parametrize(("max_bytes", "max_waiting"), [(10_000, 100), (1_000_000, 10)], ids=["size", "number"])
async def test_the_waiting_snapshots_are_bounded(monkeypatch, max_bytes, max_waiting):
    monkeypatch.setattr(snapshot_queue, "_WAITING_MAX_BYTES", max_bytes)
    store = Counting(MemoryJournal())
    async with node(store, snapshots_max_waiting=max_waiting) as system:
        store.may_save.clear()
        await system.get(Diary, "first").note(100)
        await for_all(system, 30, lambda diary: diary.note(100, "x" * 900))
        store.may_save.set()
        await until(lambda: system.snapshots.is_idle)
        assert system.snapshots.saved == 1 + 10


async def test_a_stop_waits_only_briefly_for_a_store_that_takes_no_snapshots():
    store = Counting(MemoryJournal())
    now_s = asyncio.get_running_loop().time
    async with node(store) as system:
        store.may_save.clear()
        await system.get(Diary, "0").note(100)
        began_s = now_s()
    assert now_s() - began_s < 3


async def test_a_fault_for_one_snapshot_spares_the_others_of_its_group():
    store = FaultyJournal(MemoryJournal())
    store.on_save_snapshot = lambda snapshot: JournalUnavailable("no") if snapshot.stream.endswith("/3") else None
    async with node(store) as system:
        with capture_logs() as lines:
            await for_all(system, 6, lambda diary: diary.note(100))
            await until(lambda: system.snapshots.is_idle)
        assert [await sequences(store, str(number)) for number in range(6)] == [[100]] * 3 + [[]] + [[100]] * 2
    assert [line["event"] for line in lines].count("snapshot.not_saved") == 1


# --------------------------------------------------------------------------------------------------------- deletion


async def test_a_deletion_on_the_same_node_removes_a_snapshot_that_waits_or_is_on_its_way():
    store = Counting(MemoryJournal())
    async with node(store) as system:
        store.may_save.clear()
        for id in ("on its way", "waits", "stays"):
            await system.get(Diary, id).note(100, "secret")
        for id in ("on its way", "waits"):
            await system.get(Diary, id).burn()
        store.may_save.set()
        await until(lambda: system.snapshots.is_idle)
        assert [await sequences(store, id) for id in ("on its way", "waits", "stays")] == [[], [], [100]]


# ---------------------------------------------------------------------------------------------------------- a model

IDS = st.sampled_from("abc")
STEPS = st.one_of(
    st.tuples(st.just("note"), IDS, st.sampled_from([1, 60, 99, 100, 1_001]), st.sampled_from(["", "x", "y" * 3_000])),
    st.tuples(st.just("burn"), IDS),
    st.tuples(st.just("corrupt"), IDS),
)


@pytest.mark.thorough
@pytest.mark.verifies("P7")
@settings(max_examples=15)
@given(st.lists(st.lists(STEPS, max_size=6), min_size=2, max_size=4))
def test_entities_agree_with_a_model_after_each_restart(incarnations):
    async def run():
        store = MemoryJournal()
        model = dict.fromkeys("abc", (0, []))
        for steps in [*incarnations, []]:
            async with node(store) as system:
                assert await asyncio.gather(*(system.get(Diary, id).content() for id in model)) == [*model.values()]
                for kind, id, *arguments in steps:
                    if kind == "note":
                        events, text = arguments
                        await system.get(Diary, id).note(events, text)
                        model[id] = model[id][0] + events, [*filter(None, [*model[id][1], text])]
                    elif kind == "burn":
                        await system.get(Diary, id).burn()
                        model[id] = 0, []
                    else:
                        for each in await store.load_snapshots(f"tests.warm.diary/{id}", limit=1):
                            await store.save_snapshot(replace(each, payload=each.payload[:-1]), keep=2)

    with asyncio.Runner(loop_factory=BoundedLoop) as runner:
        runner.run(run())
