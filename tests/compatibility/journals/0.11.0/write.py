"""python write.py DIRECTORY: fill three journals with release 0.11.0, for read.py.

PGHOST, PGUSER and PGDATABASE must name an empty database, and pg_dump must be on the PATH.
"""

import asyncio
import json
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing
from datetime import timedelta
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

import app
import kit
import msgspec
import psycopg
import pytest
import sqlalchemy as sa
from app import Basket, Card, Dock, Locker, Meter, Parcel, Room, Safe, Till, World

import actorkit
from actorkit import ActorSystem, Client, PersistenceSettings, SystemSettings, WorkflowSettings, logs, writes
from actorkit._base.ids import shard_of
from actorkit.journal.partitioned.groups import partition_count
from actorkit.journal.protocols import Refused
from actorkit.journal.records import SINKS, STORED_STATE_TYPE
from actorkit.persistence.records import StoredReminder
from actorkit.persistence.recovering.snapshots import SnapshotBody
from actorkit.projection import ProjectionStopped
from actorkit.projection.database.kept import HAS_NOT_FAILED, LETTER, STATE, TAKEN_OVER
from actorkit.readmodel.recovery.checkpoint_rows import CheckpointRows, decode_slice, stream_of
from actorkit.sharding.retention.removed_events import read_removed
from actorkit.transactions import convoy_participant
from actorkit.transactions.promises import all_promised
from actorkit.transactions.records import record_in
from actorkit.workflow.runner.child_start import ChildStart
from examples.capacity_service.changes import change_reservation
from examples.capacity_service.domain import PoolChange
from examples.capacity_service.entity import Pool

SETTINGS = SystemSettings(
    persistence=PersistenceSettings(deadline_default_s=kit.PATIENCE_S, snapshot_every_events=4),
    workflows=WorkflowSettings(stop_timeout_s=0),
)
WITHOUT_SNAPSHOTS = SystemSettings(
    persistence=PersistenceSettings(deadline_default_s=kit.PATIENCE_S, snapshot_every_events=0)
)


async def fill_cards(system):
    def card(id):
        return system.get(Card, id)

    for id in ("buyer", "giver", "sender", "erased", "reused", "late", *kit.PAYERS):
        await card(id).load(10)
    await card("erased").close()
    await card("reused").close()
    await card("reused").load(3)
    await kit.call_with_keys(system)
    # A command that leaves the defaults is stored too.
    await card("blank").load(0)
    await card("ann").load(20, "Salary")
    await system.get(Till, "main").book(2, "After the snapshot")

    await card("sender").give("friend", 1)
    await card("sender").give("friend", 2)
    await card("alarm").load_later(1, 1)
    await card("alarm").load_later(2, 20)


async def fill_rooms(system):
    for id in ("lobby", "closed", "reopened"):
        await system.get(Room, id).sign("ann", kit.ZONED)
    await system.get(Room, "closed").close()
    await system.get(Room, "reopened").close()
    for id in ("lobby", "reopened"):
        await system.get(Room, id).visit("bob")
    party = system.get(Room, "party")
    for guest, hours in (("cy", 1), ("di", 1), ("ed", 1), ("di", 20)):
        await party.invite(guest, hours)
    await party.uninvite("ed")


async def fill_runs(system):
    await kit.reaches(system.get(app.purchase, "p"), "held")
    assert "the bank is down" in (await system.get(app.purchase, "p").status()).why
    mistake = system.get(app.mistake, "m")
    await mistake.start()
    await kit.reaches(mistake, "stuck")
    await mistake.close("refunded by hand")


async def fill_runs_of_rules_4(system):
    offer = system.get(app.offer, "o")
    await offer.signal("accepted", start=offer.start())
    invoice = system.get(app.invoice, "i")
    await invoice.start()
    crawl = system.get(app.crawl, "c")
    await crawl.start()
    for _ in range(2):
        await kit.reaches(crawl, "waiting")
        await crawl.cancel()
    for run in (offer, invoice, crawl):
        await kit.reaches(run, "waiting")
        assert "signal bool" in (await run.status()).waiting_for
    assert "the end of a cleanup, which delays a cancellation" in (await crawl.status()).waiting_for


async def fill_runs_of_rules_5(system):
    trip = system.get(app.trip, "t")
    await trip.start()
    await waits_for(trip, "signal bool")
    chat = system.get(app.chat, "c")
    await chat.signal("why?", start=chat.start())
    await waits_for(chat, "signal bool")
    await chat.cancel()
    await waits_for(chat, "signal str")


async def fill_runs_of_rules_6(system):
    for function in (app.cruise, app.careless):
        run = system.get(function, "c")
        await run.start()
        await waits_for(run, "signal bool")
    impatient = system.get(app.impatient, "i")
    with patch.object(ChildStart, "take_reply", delayed(ChildStart.take_reply)):
        await impatient.start()
        await kit.reaches(system.get(app.errand, "i"), "refused")
        await waits_for(impatient, "signal bool")
    for stream in ("offer/o", "invoice/i", "crawl/c", "trip/t", "chat/c", "cruise/c", "careless/c", "impatient/i"):
        (began,) = await payloads(system.store, stream, "Began")
        assert began["later_rules"] == 6


def delayed(take_reply):
    """Delay the reply to a child's start by a second, so that the time limit comes first."""

    def take_later(self, reply):
        def take():
            self.dispatcher.remote -= 1
            if not self.is_stopped:
                take_reply(self, reply)
            self.dispatcher.changed()

        self.dispatcher.remote += 1
        asyncio.get_running_loop().call_later(1, take)

    return take_later


async def waits_for(run, *reasons):
    async def waiting_for():
        return (await run.status()).waiting_for

    await kit.becomes(waiting_for, reasons)


async def fill_panel(system):
    """Leave a finished wait for a union, an open one, and a signal for the next one."""
    panel = system.get(app.panel, "v")
    await panel.start()
    await panel.signal(app.Declined("ann"))
    await panel.signal(app.Approved("cy"))
    await waits_for(panel, "signal Approved about 'budget'", "signal Declined about 'budget'")


async def fill_jobs(system):
    for guest, hours in (("cy", 1), ("di", 20)):
        job = system.get(app.greet.delayed(kit.WRITTEN + timedelta(hours=hours)), guest)
        await job.start(guest)
        await kit.reaches(job, "waiting")


async def payloads(store, stream, type):
    records = await store.read_stream(stream, after=0, limit=100)
    return [msgspec.msgpack.decode(record.payload) for record in records if record.type == type]


async def wait_for_uploads(count):
    async def uploads():
        return World.uploads

    await kit.becomes(uploads, count)


async def check_new_turn(store):
    _, again = await payloads(store, "actorkit.limit/uploads", "Admitted")
    assert again["buckets"]


async def fill_sink(system, store, directory):
    """Stop a sink during a slow delivery, and add events that it has not read."""
    slow, quick = kit.PARCELS
    assert shard_of(f"parcel/{slow}", kit.SHARDS) == shard_of(f"parcel/{quick}", kit.SHARDS)
    for station in (1, 2, 3):
        for id in kit.PARCELS:
            await system.get(Parcel, id).scan(station)
    sink = app.Tracking()

    async def delivered():
        return sink.delivered

    async with kit.sink_of(system, store, directory, sink):
        await kit.becomes(delivered, {slow: [1], quick: [1, 2, 3]})
    for id in kit.PARCELS:
        await system.get(Parcel, id).scan(4)


async def fill_edited_sink(system, store, directory):
    """Add a handler to a sink, and then events that the sink has not read."""
    parcel = system.get(Parcel, "gift")
    for sink, by in ((app.FirstMailing(), "ann"), (app.Mailing(), "bob")):
        await parcel.sign_and_return(by)
        async with kit.sink_of(system, store, directory, sink) as sinks:
            await sinks.caught_up(sink, deadline_s=kit.PATIENCE_S)
    assert sink.mails == ["signed by bob", "returned by bob"]
    assert "mailing parcel/returned" in await system.store.read_meta(SINKS)
    await parcel.sign_and_return("cy")


async def fill_dropped_sink(system, store, directory):
    sink = app.Dropped()
    async with kit.sink_of(system, store, directory, sink) as sinks:
        await sinks.caught_up(sink, deadline_s=kit.PATIENCE_S)
    drop = "projection", "drop", "dropped", "--version", 1, "--force", "--database", kit.database_of(store, directory)
    await asyncio.to_thread(kit.actorkit, *drop)


async def fill_baskets(system, store, directory):
    """Fill the first version of the table while the journal still has all events."""
    await system.get(Basket, "gone").add(1)
    await system.get(Basket, "reused").add(2)
    await system.get(Basket, "open").add(16)
    await kit.weigh_with_key(system)
    await system.get(Basket, "open").add(32)
    await system.get(Basket, "gone").discard()
    await system.get(Basket, "reused").discard()
    await system.get(Basket, "reused").add(4)
    await run_tables(system, store, directory, app.FirstBaskets)


async def wait_for_retention(store):
    async def first_events():
        return [(await store.read_stream(f"basket/{id}", after=0, limit=1))[0].sequence for id in ("gone", "reused")]

    await kit.becomes(first_events, [2, 2])


async def run_tables(system, store, directory, *classes):
    async with kit.tables_of(system, store, directory, classes) as tables:
        for table in classes:
            await tables.caught_up(table, deadline_s=kit.PATIENCE_S)


def has_convoys(system):
    """On a journal with partitions, the same transactions run alone."""
    return partition_count(system.store) == 1


async def fill_convoy(system):
    await system.get(Card, "fan").load(kit.ORDERS_AT_ONCE - 2)
    await system.get(Till, "stall").read()
    replies = await kit.sell_in_convoy(system)
    assert replies.count("fan has only 0") == 2
    records = await system.store.read_stream("till/stall", after=0, limit=100)
    members = [each for each in records if record_in(each.outcome).follows is not None]
    if has_convoys(system):
        assert len(members) > 1
    return replies


async def check_postponed_letter(engine):
    async with engine.connect() as connection:
        (letter,) = await connection.execute(sa.select(LETTER.c.stream, LETTER.c.sequence, HAS_NOT_FAILED))
    assert letter.stream == b"parcel/slow"
    assert letter.sequence == 2
    assert letter.has_not_failed


async def fill_pools(system):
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


async def fill_sale(system):
    """Give holds other ends, and move a confirmed one to a pool that closes later."""
    stage = system.get(Pool, "stage")
    await stage.change(PoolChange(capacity=100))
    await system.get(Pool, "kiosk").change(PoolChange(capacity=10, closes_at=kit.WRITTEN + timedelta(hours=20)))
    ends = await kit.extend_with_keys(system)
    await stage.hold(2, "shortened", 20 * kit.HOUR_S)
    await stage.resize("shortened", None, kit.HOUR_S)
    await stage.hold(4, "paid", kit.HOUR_S)
    await stage.confirm("paid")
    moved = await change_reservation(system, "stage", "paid", to_pool_id="kiosk", deadline_s=kit.PATIENCE_S)
    records = await system.store.read_stream("pool/stage", after=0, limit=100)
    assert sum(each.type == "resized" and b"expires_at" in each.payload for each in records) == 2
    return {"ends": ends, "paid": moved.answer.reservation_id}


async def fill_hotel(system):
    hotel = system.get(Pool, "hotel")
    await hotel.change(PoolChange(slots=dict.fromkeys(("mon", "tue", "wed", "thu"), 100)))
    await kit.book_stay_with_key(system)
    await hotel.hold(2, "overdue", kit.HOUR_S, ("tue", "wed"))
    await hotel.hold(4, "open", 20 * kit.HOUR_S, ("mon", "wed"))
    await hotel.reserve(8, "shifted", ("mon", "tue"))
    await hotel.resize("shifted", None, None, ("tue", "wed"))
    await hotel.reserve(20, "group", ("wed", "thu"))
    await hotel.change(PoolChange(slots={"thu": None}))
    await hotel.release("group", 4)


async def fill_meters(system):
    """Make each shard's log long, and wait until the replaced states are removed."""
    assert {shard_of(f"meter/{id}", kit.SHARDS) for id in kit.METERS} == set(range(kit.SHARDS))
    for id in kit.METERS:
        for _ in range(kit.TICKS // 100):
            await asyncio.gather(*(system.get(Meter, id).tick() for _ in range(100)))

    async def stored_states():
        # The keys of "ann" outlive the states that their commands stored.
        streams = ["card/ann", "card/erased", *(f"meter/{id}" for id in kit.METERS)]
        return {len(await system.store.read_stream(stream, after=0, limit=2)) for stream in streams}

    await kit.becomes(stored_states, {1})


async def fill_tables(system, store, directory):
    """Deploy other handlers for two tables, and roll one of them back."""
    await wait_for_retention(system.store)
    await run_tables(system, store, directory, app.FirstFees)
    async with kit.tables_of(system, store, directory) as tables:
        for table in kit.TABLES:
            await tables.caught_up(table, deadline_s=kit.PATIENCE_S)
            assert await tables.problem(table) == ""
        async with tables.engine.begin() as connection:
            for name in ("cards_1", "tills_1", "fees_2", "baskets_2"):
                await connection.execute(sa.text(f"UPDATE {name} SET is_original = true"))
            copied = set(await connection.scalars(sa.select(TAKEN_OVER.c.stream)))
            assert copied >= {b"basket/reused", b"dock/north"}, copied
        await check_postponed_letter(tables.engine)
    await run_tables(system, store, directory, app.FirstBaskets)


async def first_cursors(system):
    view = system.view(Card.summary)
    await view.caught_up(deadline_s=kit.PATIENCE_S)
    return {order: view.select(ids=["ann", "bob", "reused"]).page(order, limit=1).next for order in kit.ORDERS}


async def check_snapshots(store):
    for stream in ("till/main", "pool/hall"):
        (snapshot,) = await store.load_snapshots(stream, limit=1)
        assert msgspec.msgpack.decode(snapshot.payload[16:], type=SnapshotBody).is_exact
        assert await store.read_stream(stream, after=snapshot.sequence, limit=1), "events must follow the snapshot"
    (snapshot,) = await store.load_snapshots("safe/main")
    body = msgspec.msgpack.decode(snapshot.payload[16:], type=SnapshotBody)
    assert body.format == 2
    assert body.has_start_values
    assert await store.read_stream("safe/main", after=snapshot.sequence, limit=1), "events must follow the snapshot"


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
        await system.get(Safe, "main").put(kit.DEPOSITS)
        await system.get(Pool, "hall").reserve(256, "late")
        await system.get(Pool, "hotel").reserve(32, "late", ("mon",))
        await system.get(Basket, "reused").add(8)
        await kit.keyed(system.get(Dock, "north").report, "recent")(16)
        await system.get(Dock, "north").repair("bell")
        for number in range(70):
            await system.get(Meter, f"small-{number}").tick()
    return written.token


async def leave_promises_open(system):
    """Commit a convoy and a transaction while the journal rejects the held entities' own appends."""
    append = system.store.append
    collected = {f"card/{id}" for id in ("fund", *kit.PAYERS)}
    # The number of the convoy's members, by held entity.
    members = {}

    def is_refused(each):
        return (each.fulfils or each.is_joined) and (each.stream in collected or each.stream in members)

    async def without_fulfilments(batch):
        for each in batch:
            for promise in each.promises:
                if promise.body and all_promised(promise.body)[0][1].follows is not None:
                    members[promise.stream] = len(all_promised(promise.body))
        others = [each for each in batch if not is_refused(each)]
        results = iter(await append(others) if others else ())
        return [Refused("kept open") if is_refused(each) else next(results) for each in batch]

    # Orders that wait for an activation would leave in several convoys.
    for cls, id in ((Card, "crowd"), (Card, "venue"), (Till, "gate"), (Till, "tax")):
        await system.get(cls, id).read()
    system.store.append = without_fulfilments
    await asyncio.gather(*(kit.admit(system, number) for number in range(kit.ORDERS_AT_ONCE)), return_exceptions=True)
    await asyncio.gather(kit.collect(system), return_exceptions=True)
    promises = await system.store.read_promises(range(kit.SHARDS), after=(-1, ""), limit=10)
    held = {each.stream for each in promises}
    assert len(held & collected) == len(kit.PAYERS), held
    assert held - collected == set(members), held
    if has_convoys(system):
        assert len(members) == 3, "a card and a till must be among the convoy's held entities"
        assert min(members.values()) > 1, members
    decided = await system.store.read_stream("till/tax", after=0, limit=100)
    assert len(decided) == kit.ORDERS_AT_ONCE, "every order must be committed"
    assert {each.shard for each in promises} == {0, 1}, "both partitions must have a held entity"


def post_to_inbox(store, directory):
    """No node runs, so the rows stay."""
    schema = "released" if store == "postgresql" else "home"
    client = Client(kit.journal_of(store, directory))
    delivery = client.get(app.delivery, "d")
    with psycopg.connect() as connection:
        client.send(client.get(Card, "posted").load(7, " Inbox "), within=connection)
        with actorkit.context(channel="phone"):
            client.send(client.get(Card, "posted").note_channel(), within=connection)
        client.send(delivery.start(3), within=connection)
        client.send(delivery.signal(app.Declined("ed"), start=delivery.start(3)), within=connection)
    with psycopg.connect() as connection:
        rows = connection.execute(f"SELECT command FROM {schema}.inbox ORDER BY number").fetchall()
    assert rows == [("load",), ("note_channel",), ("start",), ("start_with",)], rows


async def run_sink(system, store, directory, sink):
    async with kit.sink_of(system, store, directory, sink) as sinks:
        await sinks.caught_up(sink, deadline_s=kit.PATIENCE_S)


async def fill_docks(system, store, directory):
    """The table reads every report, and the sinks miss the last one. Each report is another power of two."""
    north = system.get(Dock, "north")
    await north.report(1)
    await north.repair("lock")
    await system.get(Dock, "idle").report(2)
    for sink in (app.Accepting, app.Stopped, app.Lagging, app.Repairs):
        await run_sink(system, store, directory, sink())
    await north.report(4)
    await run_tables(system, store, directory, app.FirstDocks)


async def fill_lockers(system):
    for id in ("used", "cleared"):
        locker = system.get(Locker, id)
        await kit.keyed(locker.put, "old")(frozendict(tea=1, fig=2))
        await locker.put(frozendict(jam=4))
    await system.get(Locker, "cleared").clear()


async def sweep_until(system, read, expected):
    async def swept():
        await system.retention.sweep()
        return await read()

    await system.served()
    await kit.becomes(swept, expected)


async def store_states(system):
    async def last_types():
        streams = [await system.store.read_stream(f"dock/{id}", after=0, limit=10) for id in ("north", "idle")]
        return [records[-1].type for records in streams]

    await sweep_until(system, last_types, [STORED_STATE_TYPE] * 2)


async def remove_history(system):
    async def lengths():
        streams = ("dock/north", "dock/idle", "locker/used", "locker/cleared")
        return [len(await system.store.read_stream(stream, after=0, limit=10)) for stream in streams]

    await sweep_until(system, lengths, [1, 1, 1, 1])
    note = await read_removed(system.store, "dock", shard_of("dock/north", kit.SHARDS))
    assert set(note.outlived) == {"reported", "repaired"}


async def stop_sinks(system, store, directory):
    for sink in (app.Accepting, app.Stopped):
        with pytest.raises(ProjectionStopped):
            await run_sink(system, store, directory, sink())
    await asyncio.to_thread(kit.accept_loss, "accepting", store, directory)
    await system.get(Dock, "north").report(8)
    sink = app.Accepting()
    await run_sink(system, store, directory, sink)
    assert sink.rides == [8]


async def replace_docks(system, store, directory):
    for table in (app.FirstDocks, app.SecondDocks):
        await run_tables(system, store, directory, table)
    async with kit.tables_of(system, store, directory, [app.Docks]) as tables:

        async def versions():
            async with tables.engine.connect() as connection:
                rows = await connection.execute(
                    sa.select(STATE.c.version, STATE.c.shown).where(STATE.c.name == "docks")
                )
                return sorted(map(tuple, rows))

        await tables.caught_up(app.Docks, deadline_s=kit.PATIENCE_S)
        await kit.becomes(versions, [(2, False), (3, True)])
        async with tables.engine.begin() as connection:
            await connection.execute(sa.text("UPDATE docks_3 SET is_original = true"))


async def write_past(store, directory):
    """Let weeks pass, so that retention removes history. Return a version that a client holds."""

    def days_earlier(days):
        return kit.system_of(store, directory, kit.WRITTEN - timedelta(days=days), WITHOUT_SNAPSHOTS)

    async with days_earlier(30) as system:
        await fill_docks(system, store, directory)
        await fill_lockers(system)
    async with days_earlier(25) as system:
        await store_states(system)
    async with days_earlier(5) as system:
        await remove_history(system)
        await stop_sinks(system, store, directory)
        await replace_docks(system, store, directory)
        return await system.get(Dock, "north").current_version()


async def write(store, directory):
    """Fill one journal, and return the values that the program was given and may have kept."""
    kept = {"dock_version": await write_past(store, directory)}
    World.uploads = 0
    async with kit.system_of(store, directory, kit.WRITTEN.replace(hour=7), WITHOUT_SNAPSHOTS) as system:
        for cents in range(kit.DEPOSITS):
            await system.get(Safe, "main").put(cents)
        await fill_baskets(system, store, directory)
    async with kit.system_of(store, directory, kit.WRITTEN, SETTINGS) as system:
        await system.view(Safe.cents).caught_up(deadline_s=kit.PATIENCE_S)
        await fill_cards(system)
        await fill_rooms(system)
        await fill_runs(system)
        kept["step_key"] = World.charge_key
        await fill_runs_of_rules_4(system)
        await fill_runs_of_rules_5(system)
        await fill_runs_of_rules_6(system)
        await fill_panel(system)
        await fill_jobs(system)
        await system.get(app.export, "e").start()
        await wait_for_uploads(1)
        await fill_sink(system, store, directory)
        await fill_edited_sink(system, store, directory)
        await fill_dropped_sink(system, store, directory)
        kept["convoy"] = await fill_convoy(system)
        await system.get(Card, "crowd").load(100)
        kept["bookings"] = await fill_pools(system)
        kept["sale"] = await fill_sale(system)
        await fill_hotel(system)
        await fill_meters(system)
        await fill_tables(system, store, directory)
        kept["cursors"] = await first_cursors(system)
    # The stop has stored the checkpoints.
    async with kit.system_of(store, directory, kit.WRITTEN.replace(minute=10), SETTINGS) as system:
        await wait_for_uploads(2)
        await check_new_turn(system.store)
        kept["token"] = await outrun_checkpoints(system)
        await leave_promises_open(system)
        await check_snapshots(system.store)
        await check_checkpoints(system.store)
        features = await system.store.features()
        assert features >= {"keep", "release_0_10", "transactions"}, features
    return kept


async def write_copied(directory):
    """Leave the source of a finished copy."""
    source = f"sqlite:///{directory}/copied.db"
    async with ActorSystem(source, shards=kit.SHARDS, operations="") as system:
        await system.get(Till, "main").book(1, "Before the copy")
    with TemporaryDirectory() as target:
        await asyncio.to_thread(kit.actorkit, "journal", "copy", source, f"sqlite:///{target}/copy.db")


def check_checksums_and_shrink(journal):
    with closing(sqlite3.connect(journal)) as db:
        assert db.execute("SELECT count(*) FROM record WHERE crc IS NULL").fetchone() == (0,)
        pending = [msgspec.msgpack.decode(row[0], type=StoredReminder) for row in db.execute("SELECT call FROM owed")]
        assert {each.handler for each in pending if each.checksum is not None} >= {"receive", "load", "expire"}
        assert sum(each.handler.endswith("arrive") for each in pending) == 2
        # The free pages still contain the removed states.
        db.execute("VACUUM")


def check_table_marks(database):
    with closing(sqlite3.connect(database)) as db:
        dump = "".join(db.iterdump())
    assert "s3.15:till/booked" in dump, "use the Python of CI, which compares these hashes"
    assert "!declared:1" in dump
    for mark in ("!rolled-back", "!replaces:2", "!outlives:dock", "!lost:", "!accepted:"):
        assert mark in dump, mark


def main(directory):
    assert actorkit.__version__ == "0.11.0"
    assert not (Path(actorkit.__file__).parents[1] / ".git").exists(), "put the unpacked release in PYTHONPATH"
    # On a busy machine, an entity would defer members after 20 ms, and so split the convoy.
    convoy_participant.SLICE_S = kit.PATIENCE_S
    directory.mkdir()
    kept = {}
    home, second = kit.PARTITIONS
    for store in ("sqlite", "postgresql", "partitions"):
        if store == "partitions":
            subprocess.run(["pg_dump", "--no-owner", "--file", directory / "postgresql.sql"], check=True)
            kit.actorkit("journal", "create", home, "--partition", second, "--shards", kit.SHARDS, "--no-standby")
        kept[store] = asyncio.run(write(store, directory))
        kept[store]["operator"] = kit.token_digest(kit.journal_of(store, directory), "--rotate")
        if store != "sqlite":
            post_to_inbox(store, directory)
    asyncio.run(write_copied(directory))
    check_checksums_and_shrink(directory / "journal.db")
    check_table_marks(directory / "sqlite-tables.db")
    backup = directory / "partitions-backup"
    kit.actorkit("journal", "backup", home, backup)
    shutil.make_archive(backup, "tar", directory, backup.name)
    shutil.rmtree(backup)
    (directory / "kept.json").write_text(json.dumps(kept, indent=1) + "\n")


if __name__ == "__main__":
    logs.configure(level="CRITICAL")
    main(Path(sys.argv[1]).resolve())
