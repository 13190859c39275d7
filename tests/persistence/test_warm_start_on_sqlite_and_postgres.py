"""The cost of a restart, and late snapshots, on real databases."""

import pytest

from actorkit.journal.urls import journal_from_url
from tests.persistence.diaries import Counting, Diary, check_a_restart, for_all, node, sequences
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@pytest.fixture(params=["sqlite", "postgres"])
def url(request, tmp_path):
    if request.param == "sqlite":
        return f"sqlite:///{tmp_path}/journal.db"
    server = request.getfixturevalue("postgres")
    return f"{server.url}&schema={server.new_schema()}"


@pytest.mark.verifies("P7")
@pytest.mark.parametrize("entities", [100, *(pytest.param(each, marks=pytest.mark.heavy) for each in (1_000, 10_000))])
async def test_a_restart_after_a_burst_costs_few_statements_events_and_look_ups(url, entities):
    await check_a_restart(journal_from_url(url), entities)


class WithoutGroups(Counting):
    async def save_snapshot(self, snapshot, *, keep):
        await super().save_snapshot(snapshot, keep=keep)


@pytest.mark.heavy_cases("sqlite-*")
@pytest.mark.parametrize("store", [Counting, WithoutGroups])
async def test_a_late_snapshot_does_not_undo_a_deletion_by_the_next_owner(url, store):
    slow = store(journal_from_url(url))
    ids = [str(number) for number in range(20)]
    async with node(slow, snapshot_every_events=10) as old:
        slow.may_save.clear()
        if store is WithoutGroups:
            # Only the store can stop a write that is on its way. So the others must still be waiting.
            await old.get(Diary, "on its way").note(10)
        await for_all(old, len(ids), lambda diary: diary.note(10, "secret"))
        async with node(url, snapshot_every_events=10) as new:
            moved = await until(lambda: [id for id in ids if new.owner_of(Diary, id) == new.node])
            for id in moved:
                await new.get(Diary, id).burn()
            slow.may_save.set()
            await until(lambda: old.snapshots.is_idle)
            assert [await sequences(slow, id) for id in moved] == [[]] * len(moved)
            assert [await sequences(slow, id) for id in ids].count([10]) > 0
