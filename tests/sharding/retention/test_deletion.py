"""`self.delete()`."""

import asyncio
from contextlib import aclosing

import msgspec
import pytest

from actorkit import (
    ActorSystem,
    Deleted,
    HandlerFailed,
    PersistentActor,
    Rejected,
    State,
    applies,
    command,
    query,
)
from actorkit.errors import DeclarationError
from actorkit.journal.memory import MemoryJournal
from actorkit.persistence.history import read_history
from actorkit.projection import Projections, Table, key, on
from actorkit.projection.tools.verifying import verify_table
from actorkit.testing import given
from tests.projection.boxes import ask
from tests.sharding.retention.deleting import OFTEN, RefusesRemoval, Search, reminders_of
from tests.sharding.retention.kit import Notebook, Noted, Notes, Sizes, faults_of
from tests.support.waiting import until


class Versions(Table, name="retention_versions"):
    notebook: str = key()
    version: int = key(int)
    text: str = ""

    @on(Noted)
    def noted(self, event: Noted) -> None:
        self.text = event.text


class Closings(Table, name="retention_closings", entity=Notebook):
    notebook: str = key()
    times: int = 0

    @on(Deleted)
    def deleted(self, event: Deleted) -> None:
        self.times += 1


@pytest.mark.asyncio
async def test_a_deleted_entity_leaves_nothing_but_its_events_and_can_be_used_again(journal, tmp_path):
    def node():
        return ActorSystem(journal, shards=2, entities=[Notebook], settings=OFTEN)

    projections, url = [Sizes, Versions, Closings, Search()], f"sqlite:///{tmp_path}/tables.db"
    async with node() as system, Projections(system, url, projections) as tables:
        ann, bob = system.get(Notebook, "ann"), system.get(Notebook, "bob")
        for notebook in (ann, bob):
            await notebook.note("one", 3)
            await notebook.note_later("two", 3600)
        await until(lambda: journal.load_snapshots("retention.notebook/ann"))
        await tables.caught_up(Sizes)

        await ann.close()

        assert await ann.read() == []
        assert list(system.view(Notebook.size).items()) == ["bob"]
        assert await reminders_of(journal) == [("bob", "two")]
        for projection in projections:
            await tables.caught_up(projection)
        for table in ("sizes", "versions", "words"):
            assert await ask(tables, f"SELECT DISTINCT notebook FROM retention_{table}") == [("bob",)]
        assert await ask(tables, "SELECT * FROM retention_closings") == [("ann", 1)]
        assert await journal.load_snapshots("retention.notebook/ann") == []

    async with node() as system, Projections(system, url, projections) as tables:
        await until(lambda: asyncio.sleep(0, system.ready is None))
        ann = system.get(Notebook, "ann")
        assert await ann.read() == []
        assert list(system.view(Notebook.size).items()) == ["bob"]
        assert await ann.note("anew") == 1
        assert system.view(Notebook.size).get("ann").value == 1
        await tables.caught_up(Sizes)
        assert await ask(tables, "SELECT * FROM retention_sizes ORDER BY 1") == [("ann", 1), ("bob", 3)]
        assert (await verify_table(journal, tables.engine, Sizes, lambda *_: None))[2] == []
        pasts = [await system.state_at(Notebook, "ann", version=version) for version in (3, 5, 6)]
        assert [(past.state.texts, past.is_deleted) for past in pasts] == [
            (["one"] * 3, False),
            ([], True),
            (["anew"], False),
        ]
        history = read_history(journal, "retention.notebook/ann", Notebook.entity_type, after=4)
        assert [(each.event, each.state) async for each in history] == [
            ("actorkit.Deleted", {"texts": []}),
            ("retention.noted", {"texts": ["anew"]}),
        ]
        assert await faults_of(journal) == []


@pytest.mark.verifies("P21")
async def test_a_late_retry_does_not_bring_the_entity_back(actor_system):
    system = await actor_system(Notebook)
    assert await system.get(Notebook, "n").note.options(idempotency_key="k")("secret") == 1
    await system.get(Notebook, "n").close.options(idempotency_key="bye")()
    for _ in range(2):
        assert await system.get(Notebook, "n").note.options(idempotency_key="k")("secret") == 1
        assert await system.get(Notebook, "n").read() == []
        assert system.view(Notebook.size).get("n") is None
        await system.stop()
        system = await actor_system(Notebook, journal=system.store)
    await system.get(Notebook, "n").note("second life")
    await system.get(Notebook, "n").close.options(idempotency_key="bye")()
    assert await system.get(Notebook, "n").read() == ["second life"]


async def test_only_reminders_set_after_the_deletion_fire_and_messages_still_arrive(actor_system):
    system = await actor_system(Notebook)
    notebook = system.get(Notebook, "n")
    await notebook.note_later("old", 60)
    await notebook.close(then="new", tell="friend")
    await asyncio.sleep(7200)
    assert await notebook.read() == ["new", "kept"]
    assert await system.get(Notebook, "friend").read() == ["farewell"]


async def test_a_reminder_deletes_and_another_that_is_due_with_it_does_not_revive(actor_system):
    system = await actor_system(Notebook)
    notebook = system.get(Notebook, "n")
    await notebook.note("x")
    await asyncio.gather(notebook.close_later(60), notebook.note_later("too late", 60.000001))
    await system.stop()
    await asyncio.sleep(120)
    system = await actor_system(Notebook, journal=system.store)
    await asyncio.sleep(7200)
    assert await system.get(Notebook, "n").read() == []
    assert await reminders_of(system.store) == []


async def test_a_rejected_command_deletes_nothing(actor_system):
    system = await actor_system(Notebook)
    notebook = system.get(Notebook, "n")
    await notebook.note("x")
    await notebook.note_later("y", 60)
    with pytest.raises(Rejected):
        await notebook.close(regret=True)
    await asyncio.sleep(120)
    assert await notebook.read() == ["x", "y"]
    assert "deletion" not in await system.store.features()


@pytest.mark.asyncio
async def test_commands_around_the_first_deletion_keep_their_order(journal):
    async with ActorSystem(journal, shards=2, entities=[Notebook], settings=OFTEN) as system:
        notebook = system.get(Notebook, "n")
        for _ in range(2):
            calls = [notebook.note("a", 5), notebook.close(), notebook.note("b"), notebook.read(), notebook.close()]
            assert await asyncio.gather(*calls) == [5, None, 1, ["b"], None]
        await until(lambda: asyncio.sleep(0, system.snapshots.is_idle))
        assert await journal.load_snapshots("retention.notebook/n") == []
        assert await journal.features() == {"release_0_11", "deletion"}


async def test_a_snapshot_that_is_being_stored_does_not_outlive_the_deletion(actor_system):
    class SlowSnapshots(MemoryJournal):
        async def save_snapshot(self, snapshot, *, keep):
            await asyncio.sleep(1)
            await super().save_snapshot(snapshot, keep=keep)

    system = await actor_system(Notebook, journal=SlowSnapshots(), settings=OFTEN)
    await system.get(Notebook, "n").note("secret", 3)
    await system.get(Notebook, "n").close()
    await asyncio.sleep(5)
    assert system.snapshots.saved == 1
    assert await system.store.load_snapshots("retention.notebook/n") == []


@pytest.mark.parametrize("before", [3, 5000])
async def test_recovery_starts_at_the_deletion_and_ignores_unreadable_events_before_it(actor_system, before):
    system = await actor_system(Notebook, shards=1)
    await system.get(Notebook, "n").note("old", before)
    await system.get(Notebook, "n").close(then="new")
    await system.stop()
    store = system.store
    first = store._streams["retention.notebook/n"].events[0]
    store._streams["retention.notebook/n"].events[0] = msgspec.structs.replace(first, type="long forgotten")
    system = await actor_system(Notebook, journal=store, shards=1)
    assert await system.get(Notebook, "n").read() == ["new"]
    assert system.counters.events_replayed == 2


@pytest.mark.thorough
async def test_every_node_forgets_the_published_value(simulated_cluster):
    cluster = await simulated_cluster(Notebook, nodes=3)
    for name in "abcdef":
        await cluster.surely(lambda name=name: cluster.get(Notebook, name).note.options(idempotency_key="1")("x"))
    await asyncio.sleep(5)
    cluster.crash(cluster.world.nodes[0].name)
    for name in "abcd":
        await cluster.surely(lambda name=name: cluster.get(Notebook, name).close.options(idempotency_key="2")())
    await cluster.heal()
    await asyncio.sleep(30)
    assert [sorted(node.system.view(Notebook.size).items()) for node in cluster.world.nodes] == [["e", "f"]] * 3


async def test_deletion_fails_whole_until_the_journal_allows_it(actor_system):
    system = await actor_system(Notebook, journal=RefusesRemoval())
    notebook = system.get(Notebook, "n")
    await notebook.note("x")
    with pytest.raises(HandlerFailed, match="older node lacks"):
        await notebook.close.options(idempotency_key="k")()
    assert await notebook.read() == ["x"]
    system.store.refuses = False
    await notebook.close.options(idempotency_key="k")()
    assert await notebook.read() == []


def test_given_knows_deletion(table_rows):
    closed = given(Notebook, Noted("a")).when(lambda n: n.note_later("b", 5)).and_when(lambda n: n.close())
    closed.deletes().emits(Deleted()).state_equals(Notes()).publishes(Notebook.size, None)
    with pytest.raises(AssertionError, match="no reminder"):
        closed.and_when_due("b")
    with pytest.raises(AssertionError, match="delete the entity"):
        given(Notebook).when(lambda n: n.close(then="new")).deletes()
    given(Notebook, Noted("a"), Deleted(), Noted("b")).when(lambda n: n.read()).replies(["b"])
    assert table_rows.given(Sizes, Noted("a"), Deleted()) == []


def test_a_command_may_be_named_delete_and_misuse_is_explained():
    class Own(PersistentActor[State, Deleted], name="retention.own"):
        @command
        def delete(self) -> None:
            super().delete()

        @command
        def by_emitting(self) -> None:
            self.emit(Deleted())

        @query
        def in_a_query(self) -> None:
            super().delete()

    given(Own).when(lambda own: own.delete()).deletes()
    given(Own).when(lambda own: own.by_emitting()).fails(DeclarationError, "self.delete()")
    given(Own).when(lambda own: own.in_a_query()).fails(RuntimeError, "deletes the entity")

    class Applying(Notes):
        @applies(Deleted)
        def deleted(self, event: Deleted) -> None: ...

    with pytest.raises(DeclarationError, match="always empties"):

        class Wrong(PersistentActor[Applying, Noted]): ...


async def test_a_follower_sees_the_deletion(actor_system):
    system = await actor_system(Notebook)
    await system.get(Notebook, "n").note("old")
    async with aclosing(system.events(Notebook, "n")) as events:
        await system.get(Notebook, "n").close(then="new")
        assert [(await anext(events)).event for _ in range(3)] == [Noted("old"), Deleted(), Noted("new")]
