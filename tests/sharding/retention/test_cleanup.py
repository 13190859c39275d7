"""Whatever is written is also cleaned up: every table has a stated cleanup, and ids that do not live leave little."""

import asyncio
import re
import sqlite3
from contextlib import closing, suppress
from datetime import timedelta
from pathlib import Path

import pytest

from actorkit import (
    PersistentActor,
    Rejected,
    Run,
    SystemSettings,
    workflow,
)
from actorkit._node.admin.entities import count_entities, entity_ids, find_entities
from actorkit.errors import ConfigurationError, DeclarationError
from actorkit.journal.archive import archive_journal
from actorkit.journal.archive.archiver import archive_of
from actorkit.journal.memory import MemoryJournal
from actorkit.journal.reading.browsing import last_sequence
from actorkit.persistence.history import read_history
from actorkit.persistence.settings import PersistenceSettings
from actorkit.projection import Projections, Table, key, on
from actorkit.testing.faulty_journal import FaultyJournal
from tests.replication.kit import cli
from tests.sharding.retention.drafts import Draft, Drafted, Lines, later, node, now
from tests.sharding.retention.kit import MovableClock, Notebook, faults_of

pytestmark = pytest.mark.thorough

REFERENCE = Path(__file__).parents[3] / "docs/reference/journals.md"
SNAPSHOTTING = SystemSettings(persistence=PersistenceSettings(snapshot_every_events=2))


class DraftSizes(Table, name="cleanup_sizes"):
    draft: str = key()
    notes: int = 0

    @on(Drafted)
    def noted(self, event: Drafted) -> None:
        self.notes += 1


@workflow(name="cleanup.child", keep=timedelta(days=1))
async def child(run: Run) -> None:
    pass


@workflow(name="cleanup.parent", keep=timedelta(days=1))
async def parent(run: Run) -> None:
    await run.get(child, run.id)()


@workflow(name="cleanup.checker", keep=timedelta(days=30))
async def checker(run: Run) -> None:
    with suppress(Rejected):
        await run.get(Draft, "unknown").check()


@pytest.mark.asyncio
async def test_every_table_has_a_stated_cleanup(database):
    assert (await cli("journal", "init", database.url)).exit_code == 0
    section = REFERENCE.read_text().partition("## Tables and their cleanup")[2].partition("\n## ")[0]
    rows = re.findall(r"^\| `(\w+)`(?: \((\w+)\))? \| \S[^|]* \| \S[^|]* \|$", section, re.MULTILINE)
    stated = {name for name, engine in rows if engine in ("", database.engine)}
    assert set(await database.rows()) == stated, f"Say in {REFERENCE.name} what removes the rows of each table."


@pytest.mark.asyncio
async def test_no_table_grows_when_nothing_lives(database):
    clock, sizes = MovableClock(), []

    async def live(system, id):
        await system.get(parent, id)()
        with pytest.raises(Rejected):
            await system.get(Draft, f"never-{id}").check.options(idempotency_key="k")()

    async with node(database.url, clock, settings=SNAPSHOTTING) as system:
        for month in range(3):
            ids = [f"{month}-{n}" for n in range(5)]
            await asyncio.gather(*(live(system, id) for id in ids))
            draft = system.get(Draft, "reused")
            await draft.note.options(idempotency_key=f"k{month}")("text", 5)
            await draft.close()
            await later(system, clock, days=8)
            for id in ids:
                with pytest.raises(Rejected):
                    await system.get(parent, id).signal.options(idempotency_key="late")("paid")
            with pytest.raises(Rejected):
                await draft.check.options(idempotency_key="late")()
            await later(system, clock, days=2)
            sizes.append(await database.rows())
        assert await faults_of(system.store) == []
    # From the second month on, a deletion is among the kinds of removed events.
    sizes[0]["removal_fact"] += 1
    assert sizes[0] == sizes[1] == sizes[2]
    left = {name: sizes[2][name] for name in ("record", "stream", "origin", "gap", "snapshot", "run")}
    # The snapshot is the shard's note of removed events, as release 0.11.0 reads it.
    assert left == {"record": 1, "stream": 1, "origin": 1, "gap": 2, "snapshot": 1, "run": 0}


@pytest.mark.verifies("P21")
@pytest.mark.asyncio
async def test_a_deleted_entity_is_in_no_listing_until_it_is_used_again(journal):
    async def listed(store):
        ids = [id async for page in entity_ids(store, "retention.notebook") for id in page]
        assert [row.id for row in await find_entities(store, "retention.notebook", limit=9)] == ids
        assert [each.entities for each in await count_entities(store)] == [len(ids)][: len(ids)]
        return ids

    async with node(journal, MovableClock()) as system:
        for id in "abc":
            await system.get(Notebook, id).note("text")
        await system.get(Notebook, "a").close()
        await system.get(Notebook, "b").close(then="again")
        assert await listed(system.store) == ["b", "c"]
        for id in "bc":
            await system.get(Notebook, id).close()
        assert await listed(system.store) == []
        assert len(await system.store.scan_streams("retention.notebook", after="", limit=9)) == 3
        await system.get(Notebook, "a").note("again")
        assert await listed(system.store) == ["a"]


@pytest.mark.asyncio
@pytest.mark.parametrize("events", [3, 250])
async def test_keep_deleted_removes_the_events_and_versions_keep_counting(journal, events):
    clock = MovableClock()
    async with node(journal, clock) as system:
        draft, kept, began_us = system.get(Draft, "d"), system.get(Notebook, "n"), clock.wall_us()
        await draft.note("old", events)
        await system.get(Draft, "alive").note("alive")
        await kept.note("old")
        clock.skip(hours=1)
        await draft.close()
        await kept.close()
        await later(system, clock, days=6)
        assert (await system.state_at(Draft, "d", version=1)).state.texts == ["old"]
        await later(system, clock, days=2)
        history = [entry async for entry in read_history(system.store, "cleanup.draft/d", Draft.entity_type, after=0)]
        assert [(entry.version, entry.event) for entry in history] == [(events + 1, "actorkit.Deleted")]
        for past in ({"version": 1}, {"time_us": began_us + 10**9}):
            with pytest.raises(ConfigurationError, match=rf"Retention.*cleanup\.draft/d.*version {events + 1}\b"):
                await system.state_at(Draft, "d", **past)
        assert (await system.state_at(Notebook, "n", version=1)).state.texts == ["old"]
    async with node(journal, clock) as system:
        assert await system.get(Draft, "d").note("new") == events + 2
        await later(system, clock, days=100)
        assert system.view(Draft.size).get("d").value == 1
    async with node(journal, clock) as system:
        assert await system.get(Draft, "d").read() == (["new"], events + 2)
        assert await system.get(Draft, "alive").read() == (["alive"], 1)
        assert await faults_of(system.store) == []


@pytest.mark.asyncio
async def test_a_table_that_lags_behind_keep_deleted_ends_up_right(tmp_path):
    clock, tables = MovableClock(), f"sqlite:///{tmp_path}/tables.db"

    async def rows(system):
        async with Projections(system, tables, [DraftSizes]) as projections:
            await projections.caught_up(DraftSizes)
        with closing(sqlite3.connect(tmp_path / "tables.db")) as db:
            return db.execute("SELECT draft, notes FROM cleanup_sizes ORDER BY draft").fetchall()

    async with node(f"sqlite:///{tmp_path}/journal.db", clock) as system:
        for id in ("gone", "reused"):
            await system.get(Draft, id).note("old", 2)
        assert await rows(system) == [("gone", 2), ("reused", 2)]
        for id in ("gone", "reused"):
            await system.get(Draft, id).note("unseen")
            await system.get(Draft, id).close()
        await later(system, clock, days=8)
        await system.get(Draft, "reused").note("new")
        assert await rows(system) == [("reused", 1)]


@pytest.mark.asyncio
async def test_an_id_that_is_used_again_during_the_removal_loses_nothing(journal):
    clock, ids = MovableClock(), [f"d{n}" for n in range(10)]
    async with node(journal, clock) as system:
        drafts = [system.get(Draft, id) for id in ids]
        await asyncio.gather(*(draft.note.options(idempotency_key="k")("old", 120) for draft in drafts))
        for _ in range(2):
            await asyncio.gather(*(draft.close() for draft in drafts))
    async with node(journal, clock) as system:

        async def reuse():
            return [await system.get(Draft, id).note.options(idempotency_key="again")("new") for id in ids]

        await system.served()
        clock.skip(days=8)
        assert (await asyncio.gather(system.retention.sweep(), reuse()))[1] == [123] * 10
    async with node(journal, clock) as system:
        assert [await system.get(Draft, id).read() for id in ids] == [(["new"], 123)] * 10
        assert len(await system.store.read_log(0, after=0, limit=100)) == 20
        assert await faults_of(system.store) == []


@pytest.mark.asyncio
async def test_archived_events_and_outcomes_are_removed_too(database, tmp_path):
    clock = MovableClock()

    async def archive(system):
        await archive_journal(system.store, to=tmp_path / "cold", older_than=timedelta(days=2), now=now(clock))

    async with node(database.url, clock) as system:
        await system.get(Draft, "d").note.options(idempotency_key="k")("old", 5)
        await system.get(Draft, "d").close()
        for id, request in [("d", "a"), ("d", "b"), ("never", "a"), ("never", "b")]:
            with pytest.raises(Rejected):
                await system.get(Draft, id).check.options(idempotency_key=request)()
        clock.skip(days=3)
        await archive(system)
        await later(system, clock, days=5)
        await archive(system)
        assert [each.type for each in await system.store.read_log(0, after=0, limit=99)] == ["actorkit.Deleted"]
        assert await faults_of(system.store) == []
        rows = await database.rows()
        assert (rows["stream"], rows["record"], rows["archived"]) == (1, 1, 1)
    async with node(database.url, clock) as system:
        assert await system.get(Draft, "d").note("new") == 7


@pytest.mark.parametrize("period", [7, timedelta(0), "7d"])
def test_keep_deleted_must_be_a_period(period):
    with pytest.raises(DeclarationError, match=r"Wrong.*keep_deleted=.*timedelta"):

        class Wrong(PersistentActor[Lines, Drafted], keep_deleted=period):
            pass


@pytest.mark.asyncio
async def test_an_outcome_stays_while_its_caller_can_repeat_the_command(journal):
    clock = MovableClock()

    async def unused_ids(store):
        return [each.stream for each in await store.scan_streams("cleanup.draft", after="", limit=9)]

    async with node(journal, clock) as system:
        await system.get(checker, "c")()
        for n in range(150):
            with pytest.raises(Rejected):
                await system.get(Draft, "retried").check.options(idempotency_key=f"k{n}")()
        await later(system, clock, hours=25)
        assert await system.store.count_keys("cleanup.draft/retried", since_us=0) == 150
        await later(system, clock, hours=2)
        # The finished run can be rewound until it expires.
        assert await unused_ids(system.store) == ["cleanup.draft/unknown"]
        await later(system, clock, days=30)
        assert await unused_ids(system.store) == []
        assert await system.get(Draft, "retried").note("first") == 1
        assert await faults_of(system.store) == []


@pytest.mark.asyncio
async def test_outcomes_stay_in_a_journal_that_removes_nothing_else(journal):
    clock = MovableClock()
    async with node(journal, clock) as system:
        with pytest.raises(Rejected):
            await system.get(Draft, "d").check.options(idempotency_key="k")()
        await later(system, clock, days=30)
        assert (await system.store.features()).isdisjoint({"deletion", "retention"})
        assert await system.store.count_keys("cleanup.draft/d", since_us=0) == 1


@pytest.mark.asyncio
async def test_the_sweep_begins_with_the_first_transaction_and_outlasts_a_restart():
    clock = MovableClock()
    reads = []
    journal = FaultyJournal(MemoryJournal())
    async with node(journal, clock) as system:
        with pytest.raises(Rejected):
            await system.get(Draft, "d").check.options(idempotency_key="k")()
        journal.on_read = reads.append
        await later(system, clock, days=30)
        assert "streams" not in reads
        assert "transactions" not in await journal.features()
        with pytest.raises(Rejected):
            await system.atomically(system.get(Draft, "d").check(), idempotency_key="t")
    async with node(journal, clock) as system:
        await later(system, clock, days=30)
        assert "streams" in reads
        assert await journal.count_keys("cleanup.draft/d", since_us=0) == 0


@pytest.mark.asyncio
async def test_the_outcome_of_a_transaction_justifies_the_first_removal(journal):
    clock = MovableClock()
    async with node(journal, clock) as system:
        with pytest.raises(Rejected):
            await system.atomically(system.get(Draft, "d").check(), idempotency_key="k")
        assert await system.store.count_keys("cleanup.draft/d", since_us=0) == 1
        await later(system, clock, days=30)
        assert await system.store.count_keys("cleanup.draft/d", since_us=0) == 0


@pytest.mark.verifies("P21")
@pytest.mark.asyncio
async def test_deleted_entities_need_no_archive(database, tmp_path):
    clock, cold = MovableClock(), tmp_path / "cold"
    async with node(database.url, clock) as system:
        for id in ("deleted", "reused", "reused-later"):
            await system.get(Notebook, id).note.options(idempotency_key="first")("old")
            await system.get(Notebook, id).note("old", 4)
        await system.get(Notebook, "reused-later").close()
        clock.skip(days=100)
        for id in ("deleted", "reused"):
            await system.get(Notebook, id).close()
        for id in ("reused", "reused-later"):
            await system.get(Notebook, id).note("new")
        await archive_journal(system.store, to=cold, older_than=timedelta(days=30), now=now(clock))
    cold.rename(tmp_path / "away")
    cold.touch()
    async with node(database.url, clock) as system:
        await system.served()
        assert await last_sequence(system.store, "retention.notebook/deleted") == 6
        assert (await system.state_at(Notebook, "deleted", version=6)).is_deleted
        assert await system.get(Notebook, "deleted").note.options(idempotency_key="second")("new") == 1
        for id in ("reused", "reused-later"):
            assert await system.get(Notebook, id).read() == ["new"]


@pytest.mark.asyncio
async def test_compact_shrinks_every_emptied_table(database):
    async def large_tables(system):
        sizes = await archive_of(system.store).index.table_sizes()
        return {name for name, size_bytes in sizes if size_bytes > 60_000}

    clock = MovableClock()
    async with node(database.url, clock) as system:
        await asyncio.gather(*(system.get(child, f"{n:0250}")() for n in range(150)))
        assert await large_tables(system) >= {"record", "run", "stream"}
        await later(system, clock, days=2)
    assert (await cli("journal", "compact", database.url)).exit_code == 0
    async with node(database.url, clock) as system:
        assert await large_tables(system) <= {"member", "form"}
