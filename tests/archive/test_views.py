"""Views are complete, or their node says that they are not."""

import asyncio
import copy
import tempfile
from pathlib import Path

import asyncpg
import pytest

from actorkit import ActorSystem, Event, PersistentActor, State, applies, command, published
from actorkit.journal.archive.files import _Directory
from actorkit.journal.memory import MemoryJournal
from tests.archive.kit import SHARDS, LastYear, archive, segment_files
from tests.persistence.kit import ScriptedJournal, settings
from tests.support.postgres import PostgresServer
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

UNLUCKY = set()


class ViewedShelfStocked(Event):
    units: int


class ViewedShelfState(State):
    units: int = 0

    @applies(ViewedShelfStocked)
    def stocked(self, event: ViewedShelfStocked) -> None:
        self.units += event.units


class ViewedShelf(PersistentActor[ViewedShelfState, ViewedShelfStocked]):
    @command
    def stock(self, units: int) -> None:
        self.emit(ViewedShelfStocked(units))

    @command
    def clear(self) -> None:
        self.delete()

    @published
    def units(self) -> int:
        if self.state.units in UNLUCKY:
            raise ValueError("unlucky")
        return self.state.units


def node(journal, **options):
    return ActorSystem(journal, shards=SHARDS, entities=[ViewedShelf], **options)


def shown(system):
    return {id: entry.value for id, entry in system.view(ViewedShelf.units).partial().items().items()}


@pytest.mark.verifies("P6")
@pytest.mark.parametrize("fault", ["unmounted", "damaged", "unreachable"])
async def test_a_node_is_not_ready_until_it_has_read_the_archive(tmp_path, cold, fault, monkeypatch):
    url, old = f"sqlite:///{tmp_path}/journal.db", {f"old{n}": 2 for n in range(20)}
    async with node(url, clock=LastYear()) as system:
        for _ in range(2):
            await asyncio.gather(*(system.get(ViewedShelf, id).stock(1) for id in old))
    async with node(url) as system:
        await system.get(ViewedShelf, "young").stock(1)
    await archive(url, cold)
    contents = {file: file.read_bytes() for file in segment_files(cold)}

    async def time_out(*arguments):
        raise OSError("no route")

    if fault == "unreachable":
        monkeypatch.setattr(_Directory, "read", time_out)
    elif fault == "unmounted":
        for file in contents:
            file.unlink()
    else:
        for file in contents:
            file.write_bytes(b"rot")
    async with node(url) as system:
        await until(lambda: system.read_model.skipped == 20)
        assert "incomplete" in system.ready
        assert str(cold) in system.ready
        assert (shown(system), system.read_model_age_s) == ({"young": 1}, float("inf"))
        assert system.store.archive.loader.failures > 0
        monkeypatch.undo()
        for file, data in contents.items():
            file.write_bytes(data)
        await until(lambda: system.ready is None)
        assert shown(system) == {**old, "young": 1}
        assert system.read_model.skipped == 0


async def test_a_value_that_cannot_be_computed_is_counted_until_there_is_one(monkeypatch):
    journal = MemoryJournal()
    async with node(journal) as system:
        await system.get(ViewedShelf, "a").stock(13)
        await system.get(ViewedShelf, "b").stock(1)
        await system.get(ViewedShelf, "deleted").stock(1)
        await system.get(ViewedShelf, "deleted").clear()
    monkeypatch.setitem(globals(), "UNLUCKY", {13})
    async with node(journal) as system:
        await until(lambda: system.ready is None)
        assert (shown(system), system.read_model.skipped) == ({"b": 1}, 1)
        await system.view(ViewedShelf.units).wait_for("deleted", version=2, deadline_s=30)
        await system.get(ViewedShelf, "a").stock(1)
        assert (shown(system), system.read_model.skipped) == ({"a": 14, "b": 1}, 0)


async def write_what_is_kept(system):
    for id in ("same", "changed", "deleted"):
        await system.get(ViewedShelf, id).stock(1)


async def write_what_is_lost(system):
    for _ in range(3):
        await system.get(ViewedShelf, "changed").stock(1)
    await system.get(ViewedShelf, "lost").stock(1)
    await system.get(ViewedShelf, "deleted").clear()


KEPT = {"same": 1, "changed": 1, "deleted": 1}


@pytest.mark.short_lease
async def test_views_follow_a_journal_that_goes_back_under_a_running_node():
    inner = MemoryJournal()
    journal = ScriptedJournal(inner)
    async with node(journal, settings=settings(announce_s=0.05)) as system:
        await write_what_is_kept(system)
        earlier = copy.deepcopy((inner._shards, inner._streams, inner._origins))
        await write_what_is_lost(system)
        changes = system.view(ViewedShelf.units).changes()
        inner._shards, inner._streams, inner._origins = earlier
        journal.generation = inner.generation + 1
        await until(lambda: shown(system) == KEPT)
        assert {change.id for change in changes.ready(9)} == {"changed", "deleted", "lost"}
        await system.get(ViewedShelf, "changed").stock(5)
        assert shown(system)["changed"] == 6


@pytest.mark.verifies("P6")
@pytest.mark.slow
@pytest.mark.heavy
@pytest.mark.short_lease
async def test_the_views_of_two_nodes_follow_a_standby_that_lagged():
    with tempfile.TemporaryDirectory(prefix="ak-") as one, tempfile.TemporaryDirectory(prefix="ak-") as other:
        servers = [PostgresServer(Path(one))]
        try:
            servers[0].start()
            async with node(servers[0].url) as system:
                await write_what_is_kept(system)
            servers[0].stop()
            servers.append(PostgresServer(Path(other), copy_of=servers[0]))
            servers[0].start()
            url = f"postgresql:///postgres?host={one},{other}&user=postgres"
            async with node(url) as first, node(url) as second:
                await write_what_is_lost(first)
                await until(lambda: shown(first) == shown(second) == {"same": 1, "changed": 4, "lost": 1})
                await asyncio.to_thread(servers[0].stop)
                await asyncio.to_thread(servers[1].start)
                connection = await asyncpg.connect(servers[1].url)
                await connection.fetchval("SELECT pg_promote()")
                await connection.close()
                await until(lambda: shown(first) == shown(second) == KEPT and not first.ready and not second.ready)
                await second.get(ViewedShelf, "changed").stock.options(idempotency_key="k", deadline_s=60)(5)
                await until(lambda: shown(first)["changed"] == shown(second)["changed"] == 6)
        finally:
            for server in servers:
                server.stop()
