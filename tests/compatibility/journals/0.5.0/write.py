"""python write.py DIRECTORY: fill three journals with release 0.5.0, for read.py.

PGHOST, PGUSER and PGDATABASE must name an empty database, and pg_dump must be on the PATH.
"""

import asyncio
import json
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing, suppress
from pathlib import Path

import app
import kit
import msgspec
import sqlalchemy as sa
from app import Card, Cards, Meter, Till, Tills, World
from examples.capacity_service.http.upgrade import Upgrade

import actorkit
from actorkit import OutcomeUnknown, SystemSettings, Unavailable, logs, writes
from actorkit.ids import shard_of
from actorkit.journal.parts import parts_of
from actorkit.journal.protocols import Refused
from actorkit.persistence.records import StoredReminder
from actorkit.persistence.settings import PersistenceSettings
from actorkit.persistence.snapshots import SnapshotBody
from actorkit.readmodel.checkpoint_rows import CheckpointRows, decode_slice, stream_of
from actorkit.workflow.settings import WorkflowSettings
from examples.capacity_service.domain import PoolChange
from examples.capacity_service.entity import Pool

SETTINGS = SystemSettings(
    persistence=PersistenceSettings(deadline_default_s=kit.PATIENCE_S, snapshot_every_events=4),
    workflows=WorkflowSettings(stop_timeout_s=0),
)


async def fill_cards(system):
    def card(id):
        return system.get(Card, id)

    for id in ("buyer", "sender", "erased", "reused", "late", *kit.PAYERS):
        await card(id).load(10)
    await card("erased").close()
    await card("reused").close()
    await card("reused").load(3)
    await kit.call_with_keys(system)
    # The keys keep these entities' earlier states in the journal.
    await card("ann").load(20, "Salary")
    await system.get(Till, "main").book(2, "After the snapshot")

    await card("sender").give("friend", 1)
    await card("sender").give("friend", 2)
    await card("alarm").load_later(1, 1)
    await card("alarm").load_later(2, 20)


async def fill_runs(system):
    await kit.reaches(system.get(app.purchase, "p"), "held")
    assert "the bank is down" in (await system.get(app.purchase, "p").status()).why
    mistake = system.get(app.mistake, "m")
    await mistake.start()
    await kit.reaches(mistake, "stuck")
    await mistake.close("refunded by hand")


async def fill_pools(system):
    await Upgrade(system).lock_out_old_releases(kit.PATIENCE_S)
    hall = system.get(Pool, "hall")
    await hall.change(PoolChange(capacity=1000, region="north"))
    await system.get(Pool, "annex").change(PoolChange(capacity=100))
    await system.get(Pool, "cellar").adjust(PoolChange(capacity=5), closed=True)
    replies = await kit.book_with_keys(system)
    # Each quantity is another power of two, so a sum shows which reservations count.
    await hall.hold(8, "confirmed", kit.HOUR_S)
    await hall.confirm("confirmed")
    await hall.hold(16, "expired", 1)
    await hall.hold(32, "overdue", kit.HOUR_S)
    await hall.hold(64, "to-confirm", 20 * kit.HOUR_S)
    await hall.hold(3, "resized", 20 * kit.HOUR_S)
    await hall.resize("resized", 128)

    async def status():
        return (await hall.reservation("expired")).status

    await kit.becomes(status, "expired")
    return replies


async def fill_meters(system):
    """Make each shard's log long, and wait until the replaced states are removed."""
    assert {shard_of(f"meter/{id}", kit.SHARDS) for id in kit.METERS} == set(range(kit.SHARDS))
    for id in kit.METERS:
        for _ in range(kit.TICKS // 100):
            await asyncio.gather(*(system.get(Meter, id).tick() for _ in range(100)))

    async def stored_states():
        streams = ["card/erased", *(f"meter/{id}" for id in kit.METERS)]
        return {len(await system.store.read_stream(stream, after=0, limit=2)) for stream in streams}

    await kit.becomes(stored_states, {1})


async def fill_tables(system, store, directory):
    async with kit.tables_of(system, store, directory) as tables:
        for table in kit.TABLES:
            await tables.caught_up(table, deadline_s=kit.PATIENCE_S)
        async with tables.engine.begin() as connection:
            for name in ("cards_1", "tills_1"):
                await connection.execute(sa.text(f"UPDATE {name} SET is_original = true"))
        assert await tables.problem(Cards) == ""
        assert await tables.problem(Tills) == ""


async def first_cursors(system):
    view = system.view(Card.summary)
    await view.caught_up(deadline_s=kit.PATIENCE_S)
    return {order: view.select(ids=["ann", "bob", "reused"]).page(order, limit=1).next for order in kit.ORDERS}


async def check_snapshots(store):
    for stream in ("till/main", "pool/hall"):
        (snapshot,) = await store.load_snapshots(stream, limit=1)
        assert msgspec.msgpack.decode(snapshot.payload[16:], type=SnapshotBody).is_exact
        assert await store.read_stream(stream, after=snapshot.sequence, limit=1), "events must follow the snapshot"


async def check_checkpoints(store):
    rows = CheckpointRows(store, kit.ShiftedClock(kit.WRITTEN))
    streams = set()
    for status in await store.status():
        checkpoint = await rows.load(status.shard)
        assert checkpoint.position < status.head, "records must follow the checkpoint"
        for data in checkpoint.slices:
            streams.update(map(stream_of, decode_slice(data)))
    assert streams >= {"card/ann", "card/late", "till/main", "pool/hall"}, streams


async def outrun_checkpoints(system):
    """Change entities after the view checkpoints and the tables, as before a crash. Return a wide write token."""

    async def lose(snapshot, *, keep):
        pass

    system.store.save_snapshot = lose
    with writes() as written:
        await system.get(Card, "late").close()
        await system.get(Card, "new").load(6)
        await system.get(Till, "main").book(4, "After the checkpoint")
        await system.get(Pool, "hall").reserve(256, "late")
        for number in range(70):
            await system.get(Meter, f"small-{number}").tick()
    return written.token


async def leave_promises_open(system):
    """Commit a transaction while the journal rejects the held entities' own appends, as if their node had died."""
    append = system.store.append

    async def without_fulfilments(batch):
        others = [each for each in batch if not each.fulfils]
        results = iter(await append(others) if others else ())
        return [Refused("kept open") if each.fulfils else next(results) for each in batch]

    system.store.append = without_fulfilments
    with suppress(OutcomeUnknown, Unavailable):
        await kit.collect(system)
    promises = await parts_of(system.store).promises.read_promises(range(kit.SHARDS), after=(-1, ""), limit=10)
    assert len(promises) == len(kit.PAYERS), promises
    assert {each.shard for each in promises} == {0, 1}, "both partitions must have a held entity"


async def write(store, directory):
    """Fill one journal, and return the values that the program was given and may have kept."""
    kept = {}
    async with kit.system_of(store, directory, kit.WRITTEN, SETTINGS) as system:
        await fill_cards(system)
        await fill_runs(system)
        kept["step_key"] = World.charge_key
        kept["bookings"] = await fill_pools(system)
        await fill_meters(system)
        await fill_tables(system, store, directory)
        kept["cursors"] = await first_cursors(system)
    # The stop has stored the checkpoints.
    async with kit.system_of(store, directory, kit.WRITTEN.replace(minute=10), SETTINGS) as system:
        kept["token"] = await outrun_checkpoints(system)
        await leave_promises_open(system)
        await check_snapshots(system.store)
        await check_checkpoints(system.store)
        assert "release_0_5" in await system.store.features()
    return kept


def check_checksums_and_shrink(journal):
    with closing(sqlite3.connect(journal)) as db:
        assert db.execute("SELECT count(*) FROM record WHERE crc IS NULL").fetchone() == (0,)
        pending = [msgspec.msgpack.decode(row[0], type=StoredReminder) for row in db.execute("SELECT call FROM owed")]
        assert {each.handler for each in pending if each.checksum is not None} >= {"receive", "load", "expire"}
        # The free pages still contain the removed states.
        db.execute("VACUUM")


def main(directory):
    assert actorkit.__version__ == "0.5.0"
    assert not (Path(actorkit.__file__).parents[1] / ".git").exists(), "put the unpacked release in PYTHONPATH"
    directory.mkdir()
    kept = {}
    home, second = kit.PARTITIONS
    for store in ("sqlite", "postgresql", "partitions"):
        if store == "partitions":
            subprocess.run(["pg_dump", "--no-owner", "--file", directory / "postgresql.sql"], check=True)
            kit.actorkit("journal", "create", home, "--partition", second, "--shards", kit.SHARDS, "--no-standby")
        kept[store] = asyncio.run(write(store, directory))
        kept[store]["operator"] = kit.token_digest(kit.journal_of(store, directory), "--rotate")
    check_checksums_and_shrink(directory / "journal.db")
    backup = directory / "partitions-backup"
    kit.actorkit("journal", "backup", home, backup)
    shutil.make_archive(backup, "tar", directory, backup.name)
    shutil.rmtree(backup)
    (directory / "kept.json").write_text(json.dumps(kept, indent=1) + "\n")


if __name__ == "__main__":
    logs.configure(level="CRITICAL")
    main(Path(sys.argv[1]).resolve())
