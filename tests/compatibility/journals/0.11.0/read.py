"""python read.py DIRECTORY SOURCE: check a journal that write.py has left, and finish its pending work.

SOURCE is sqlite, postgresql, partitions or partitions-backup. The second and third are loaded with psql, which gives
the journal as its nodes left it. The last uses ``actorkit journal restore``. All but sqlite need an empty database in
PGHOST, PGUSER and PGDATABASE, and psql on the PATH. The files in DIRECTORY are changed.

A later release may ignore the snapshots and view checkpoints, so nothing here depends on their use.
"""

import asyncio
import json
import os
import shutil
import subprocess
import sys
from datetime import datetime, timedelta
from pathlib import Path
from urllib.parse import quote

import app
import kit
import pytest
import sqlalchemy as sa
from app import (
    Card,
    Cards,
    Dock,
    Guestbook,
    Locker,
    Meter,
    Opened,
    Refund,
    Room,
    Safe,
    Statement,
    Summary,
    Till,
    Tills,
    World,
)

from actorkit import ActorSystem, IdempotencyKeyReused, PersistenceSettings, SystemSettings, logs
from actorkit.errors import ConfigurationError, HistoryRemoved
from actorkit.projection import Projections, ProjectionStopped
from examples.capacity_service.analytics import PoolStates, SlotStates
from examples.capacity_service.domain import PoolIsClosed, ReservationExpired
from examples.capacity_service.entity import Pool

SETTINGS = SystemSettings(persistence=PersistenceSettings(deadline_default_s=kit.PATIENCE_S))
WRITTEN_ON_PYTHON = (3, 15)
UNTOUCHED = {
    "ann": 2400,
    "bob": 900,
    "buyer": 800,
    "reused": 300,
    "sender": 700,
    "stuck": 100,
    "giver": 500,
    "taker": 500,
    "blank": 0,
    "fan": 0,
}
"""The cards that have not changed since write.py filled the tables."""
CARDS = UNTOUCHED | dict.fromkeys(kit.PAYERS, 900) | {"fund": 400, "new": 600, "friend": 300, "alarm": 100}
"""All cards, once the due messages and reminders are delivered."""
ADMITTED = 100 * kit.ORDERS_AT_ONCE
CARDS |= {"crowd": 10_000 - 2 * ADMITTED, "venue": ADMITTED}
TILLS = {
    "gate": Summary(ADMITTED, "admitted"),
    "main": Summary(1050, "after the checkpoint"),
    "stall": Summary(100 * (kit.ORDERS_AT_ONCE - 2), "sold"),
    "tax": Summary(ADMITTED, "admitted"),
}


async def check_views(system, cards, remaining):
    """Wait for the values without calling an entity, so that only the stored pending work can bring them about."""

    async def shown_cards():
        return {id: entry.value.cents for id, entry in system.view(Card.summary).items().items()}

    async def shown_pools():
        return {id: entry.value.remaining for id, entry in system.view(Pool.availability).items().items()}

    async def shown_tills():
        return {id: entry.value for id, entry in system.view(Till.summary).items().items()}

    for view in (Card.summary, Pool.availability, Till.summary):
        await system.view(view).caught_up(deadline_s=kit.PATIENCE_S)
    await kit.becomes(shown_cards, cards)
    await kit.becomes(shown_pools, remaining)
    await kit.becomes(shown_tills, TILLS)


async def check_cursors(system, kept):
    view = system.view(Card.summary)
    await view.caught_up(kept["token"], deadline_s=kit.PATIENCE_S)
    rest = {"-cents": ["bob", "reused"], "title": ["reused", "ann"]}
    for order in kit.ORDERS:
        page = view.select(ids=["ann", "bob", "reused"]).page(order, cursor=kept["cursors"][order])
        assert list(page.entries) == rest[order], order


async def check_keys(system):
    await kit.call_with_keys(system)
    assert await kit.collect(system) == (900, 900, 900, 900, 400)
    with pytest.raises(IdempotencyKeyReused):
        await kit.keyed(system.get(Card, "ann").load, "converted")(6, "  Gift ")
    with pytest.raises(IdempotencyKeyReused):
        await kit.keyed(system.get(Till, "main").book, "converted")(3, "coffee")
    with pytest.raises(IdempotencyKeyReused):
        await kit.keyed(system.get(Till, "main").settle, "union")(Refund(cents=50, payer="Dr Who"))


async def check_keys_after_window(system):
    """A key counts for as long as its record is in the database."""
    assert await kit.keyed(system.get(Till, "main").book, "converted")(3, " TEA ") == 300
    await kit.weigh_with_key(system)


async def check_convoys(system, replies):
    assert await kit.sell_in_convoy(system) == replies
    admissions = await asyncio.gather(*(kit.admit(system, number) for number in range(kit.ORDERS_AT_ONCE)))
    expected = [(10_000 - 2 * cents, cents, cents, cents) for cents in range(ADMITTED, 0, -100)]
    assert sorted(admissions) == expected


async def check_inbox(system):
    async def shipments():
        return World.shipments

    await kit.becomes(shipments, ["300 Declined(by='ed')"])
    await kit.reaches(system.get(app.delivery, "d"), "done")
    await kit.becomes(system.get(Card, "posted").read, Statement(700, ["inbox", "phone"], {"inbox": 1}, None))


async def check_states(system):
    ann = await system.get(Card, "ann").read()
    assert ann == Statement(2400, ["gift", "gift", "salary"], {"gift": 2, "salary": 1}, kit.ZONED)
    assert ann.valid_until.tzinfo == kit.ZONED.tzinfo
    for id in ("closed", "erased", "late"):
        assert await system.get(Card, id).read() == Statement(0, [], {}, None), id
    assert (await system.get(Card, "friend").read()).labels == ["from sender", "from sender"]

    till = await system.get(Till, "main").read()
    assert till.cents == 1050
    assert till.notes == ["tea", "Dr Who", "fee", "after the snapshot", "after the checkpoint"]
    assert till.opened_at == kit.ZONED
    assert till.opened_at.tzinfo == kit.ZONED.tzinfo

    safe = await system.get(Safe, "main").read()
    assert safe.amounts == list(range(kit.DEPOSITS + 1))
    await system.view(Safe.cents).caught_up(deadline_s=kit.PATIENCE_S)
    assert system.view(Safe.cents).items()["main"].value == sum(safe.amounts)


async def check_rooms(system):
    lobby = await system.get(Room, "lobby").read()
    assert lobby == Guestbook(guests=["ann", "bob"], signed_at=kit.ZONED)
    assert lobby.signed_at.tzinfo == kit.ZONED.tzinfo
    assert await system.get(Room, "closed").read() == Guestbook()
    assert await system.get(Room, "reopened").read() == Guestbook(guests=["bob"])


async def check_party(system, guests):
    """Wait without calling the room, so that only its stored reminders can activate it."""

    async def arrivals():
        return World.arrivals

    await kit.becomes(arrivals, [f"{guest} in party" for guest in guests])
    assert (await system.get(Room, "party").read()).guests == guests


async def check_runs(system, step_key):
    purchase = system.get(app.purchase, "p")
    await kit.reaches(purchase, "held")
    await purchase.resume()
    receipt = await purchase.result()
    assert receipt.is_replayed_alike
    assert receipt.cents == 400
    assert receipt.balance == 800
    assert receipt.opened == Opened(kit.ZONED)
    assert receipt.opened.at.tzinfo == kit.ZONED.tzinfo
    assert World.steps == ["charge"], "no stored step runs again"
    assert World.charge_key == step_key

    closed = await system.get(app.mistake, "m").status()
    assert closed.phase == "refused"
    assert "refunded by hand" in closed.why


async def check_runs_of_rules_4(system):
    offer = system.get(app.offer, "o")
    await offer.signal(True)
    assert await offer.result() == "accepted"
    invoice = system.get(app.invoice, "i")
    await invoice.signal(True)
    assert await invoice.result() == "2.67"
    crawl = system.get(app.crawl, "c")
    await crawl.signal(True)
    await kit.reaches(crawl, "refused")
    assert World.effects == ["cleaned up"]


async def check_runs_of_rules_5(system):
    trip = system.get(app.trip, "t")
    await trip.signal(True)
    await kit.reaches(trip, "refused")
    assert World.effects == ["cleaned up", "legs cancelled"]
    assert "book_legs" not in World.steps
    chat = system.get(app.chat, "c")
    await kit.reaches(chat, "waiting")
    await chat.cancel()
    await kit.reaches(chat, "refused")


async def check_runs_of_rules_6(system):
    cruise = system.get(app.cruise, "c")
    await cruise.signal(True)
    await kit.reaches(cruise, "stuck")
    assert "legs refunded" not in World.effects
    assert "book_legs" not in World.steps
    careless = system.get(app.careless, "c")
    await careless.signal(True)
    await kit.reaches(careless, "held")
    impatient = system.get(app.impatient, "i")
    await impatient.signal(True)
    assert await impatient.result() == "abandoned"
    await kit.reaches(system.get(app.errand, "i"), "refused")


async def check_panel(system):
    panel = system.get(app.panel, "v")
    await panel.signal(app.Declined("bob"), about="budget")
    assert await panel.result() == ["Declined(by='ann')", "Declined(by='bob')", "Approved(by='cy')"]


async def check_jobs(system, guests):
    """Wait without calling a job, so that only its stored timer can start it."""

    async def greetings():
        return World.greetings

    await kit.becomes(greetings, guests)
    await kit.reaches(system.get(app.greet, guests[-1]), "done")


async def check_sink(system, store, directory):
    """The postponed events come first and in order, and no delivered event is repeated."""
    slow, quick = kit.PARCELS
    sink = app.Tracking()
    async with kit.sink_of(system, store, directory, sink) as sinks:
        await sinks.caught_up(sink, deadline_s=kit.PATIENCE_S)
        assert sink.delivered == {slow: [2, 3, 4], quick: [4]}
        assert await sinks.problem(sink) == ""


async def check_sink_records(system, store, directory):
    """The journal lists the sinks. Their database has the names of the dropped ones."""
    with pytest.raises(ConfigurationError, match="mailing"):
        async with Projections(system, f"sqlite:///{directory}/empty.db", [app.Mailing()]):
            pass
    sink = app.Dropped()
    async with kit.sink_of(system, store, directory, sink) as sinks:
        await sinks.caught_up(sink, deadline_s=kit.PATIENCE_S)
        assert sink.mails == ["signed by ann", "signed by bob", "signed by cy"]


async def check_edited_sink(system, store, directory):
    sink = app.Mailing()
    async with kit.sink_of(system, store, directory, sink) as sinks:
        await sinks.caught_up(sink, deadline_s=kit.PATIENCE_S)
        assert sink.mails == ["signed by cy", "returned by cy"]
        assert await sinks.problem(sink) == ""


async def check_docks(system, version):
    north = system.get(Dock, "north")
    assert await kit.keyed(north.report, "recent")(16) == 1 + 4 + 8 + 16
    assert await north.read() == app.Usage(rides=1 + 4 + 8 + 16, parts=["lock", "bell"])
    assert await system.get(Dock, "idle").read() == app.Usage(rides=2)
    view = system.view(Dock.rides)
    await view.caught_up(deadline_s=kit.PATIENCE_S)
    assert {id: entry.value for id, entry in view.items().items()} == {"north": 1 + 4 + 8 + 16, "idle": 2}

    assert (await system.state_at(Dock, "north", version=version)).state.rides == 1 + 4 + 8
    with pytest.raises(HistoryRemoved) as removed:
        await system.state_at(Dock, "north", version=1)
    assert (await system.state_at(Dock, "north", version=removed.value.begins_at)).state.rides == 1 + 4


async def check_lockers(system):
    """The retries have their items in another order."""
    used = system.get(Locker, "used")
    assert await kit.keyed(used.put, "old")(frozendict(fig=2, tea=1)) == 3
    assert await used.units() == 7
    cleared = system.get(Locker, "cleared")
    assert await kit.keyed(cleared.put, "old")(frozendict(fig=2, tea=1)) == 3
    assert await cleared.units() == 0


async def check_sinks_of_docks(system, store, directory):
    accepting = app.Accepting()
    repairs = app.Repairs()
    for sink in (accepting, repairs):
        async with kit.sink_of(system, store, directory, sink) as sinks:
            await sinks.caught_up(sink, deadline_s=kit.PATIENCE_S)
    assert accepting.rides == [16]
    assert repairs.parts == ["bell"]

    for name, sink in (("stopped", app.Stopped()), ("lagging", app.Lagging())):
        async with kit.sink_of(system, store, directory, sink) as sinks:
            with pytest.raises(ProjectionStopped, match="accept-loss"):
                await sinks.caught_up(sink, deadline_s=kit.PATIENCE_S)
        assert sink.rides == []
        await asyncio.to_thread(kit.accept_loss, name, store, directory)
        async with kit.sink_of(system, store, directory, sink) as sinks:
            await sinks.caught_up(sink, deadline_s=kit.PATIENCE_S)
        assert sink.rides == [8, 16]


async def check_table_of_docks(system, store, directory):
    """The shown version is continued, and the replaced one still serves a rollback."""

    async def rows(table):
        async with kit.tables_of(system, store, directory, [table]) as tables:
            await tables.caught_up(table, deadline_s=kit.PATIENCE_S)
            columns = tables.table(table).c
            async with tables.engine.connect() as connection:
                found = await connection.execute(sa.select(columns.dock, columns.rides, columns.is_original))
                return sorted(map(tuple, found))

    assert await rows(app.Docks) == [("idle", 2, True), ("north", 1 + 4 + 8 + 16, True)]
    assert [row[:2] for row in await rows(app.SecondDocks)] == [("idle", 2), ("north", 1 + 4 + 8 + 16)]


async def check_reservation(system, id, status, held):
    pool, _, part = id.partition("~")
    found = await system.get(Pool, pool).reservation(part)
    assert found.status == status, found
    assert found.held == held, found
    return found


async def check_pools(system, bookings):
    assert await kit.book_with_keys(system) == bookings
    held = await check_reservation(system, bookings["held"][0], "unconfirmed", 1)
    assert held.expires_at == datetime.fromisoformat(bookings["expires_at"])
    moved = await check_reservation(system, "hall~booking", "released", 0)
    assert moved.moved_to == bookings["moved"][0]
    await check_reservation(system, bookings["moved"][0], "held", 2)
    await check_reservation(system, "hall~moving", "released", 0)
    await check_reservation(system, bookings["moved hold"][0], "unconfirmed", 4)
    await check_reservation(system, "hall~confirmed", "held", 8)
    await check_reservation(system, "hall~resized", "unconfirmed", 128)
    hall = system.get(Pool, "hall")
    for part in ("expired", "overdue"):
        await check_reservation(system, f"hall~{part}", "expired", 0)
        with pytest.raises(ReservationExpired):
            await hall.confirm(part)
    assert (await hall.confirm("to-confirm")).held == 64
    with pytest.raises(PoolIsClosed):
        await system.get(Pool, "cellar").reserve(1, None)


async def check_sale(system, sale):
    first_end, second_end = sale["ends"]
    assert await kit.extend_with_keys(system) == [first_end, second_end]
    repeated = await system.get(Pool, "stage").hold(1, "extended", kit.HOUR_S)
    assert repeated.expires_at == first_end
    extended = await check_reservation(system, "stage~extended", "unconfirmed", 1)
    assert extended.expires_at == datetime.fromisoformat(second_end)
    await check_reservation(system, "stage~shortened", "expired", 0)
    paid = await check_reservation(system, sale["paid"], "held", 4)
    assert paid.confirmed


async def check_hotel(system, reserved):
    await kit.book_stay_with_key(system)
    described = await system.get(Pool, "hotel").describe()
    assert {slot: each.reserved for slot, each in described.slots.items()} == reserved
    shifted = await check_reservation(system, "hotel~shifted", "held", 8)
    assert shifted.slots == ("tue", "wed")
    group = await check_reservation(system, "hotel~group", "held", 16)
    assert group.slots == ("wed", "thu")


async def check_pools_after_expiry(system, bookings):
    for id in (bookings["held"][0], bookings["moved hold"][0], "hall~resized", "stage~extended"):
        await check_reservation(system, id, "expired", 0)
    await check_reservation(system, "hall~to-confirm", "held", 64)


def accept_tables(database):
    """The hashes of the handlers cannot be compared with those of another Python."""
    for name, version in (("cards", 1), ("tills", 1), ("fees", 2), ("baskets", 2), ("docks", 2), ("docks", 3)):
        kit.actorkit("projection", "accept", name, "--version", version, "--database", database)


async def check_tables(tables, token, cards, reserved):
    async def rows(table, *names):
        await tables.caught_up(table, token, deadline_s=kit.PATIENCE_S)
        await tables.caught_up(table, deadline_s=kit.PATIENCE_S)
        assert await tables.problem(table) == ""
        columns = [tables.table(table).c[name] for name in names]
        async with tables.engine.connect() as connection:
            return sorted(map(tuple, await connection.execute(sa.select(*columns))))

    assert await rows(Cards, "card", "cents", "is_original") == [
        (id, cents, id in UNTOUCHED) for id, cents in sorted(cards.items())
    ]
    assert await rows(Tills, "till", "cents", "is_original") == [
        (id, summary.cents, id in ("main", "stall")) for id, summary in TILLS.items()
    ]
    assert await rows(app.Fees, "till", "cents", "is_original") == [
        ("gate", 10 * kit.ORDERS_AT_ONCE, False),
        ("main", 50, True),
        ("stall", 10 * (kit.ORDERS_AT_ONCE - 2), True),
        ("tax", 10 * kit.ORDERS_AT_ONCE, False),
    ]
    # The copied rows keep the values of the first handler.
    assert await rows(app.Baskets, "basket", "grams", "is_original") == [
        ("gone", 1, True),
        ("open", 48_000, True),
        ("reused", 2 + 4 + 8_000, True),
        ("scale", 1_000, True),
    ]
    assert await rows(SlotStates, "slot", "reserved", "on_sale") == [
        ("mon", 1 + 32, True),
        ("thu", 16, False),
        ("tue", 1 + 8, True),
        ("wed", 8 + 16, True),
    ]
    history = await rows(PoolStates, "pool", "version", "reserved")
    assert {pool: units for pool, _, units in history} == reserved


async def read(store, directory, kept):
    World.mended = True
    has_inbox = store != "sqlite"
    cards = dict(CARDS)
    if has_inbox:
        cards["posted"] = 700
    async with kit.system_of(store, directory, kit.WRITTEN + timedelta(hours=2), SETTINGS) as system:
        remaining = {"hall": 1000 - (1 + 8 + 64 + 128 + 256), "annex": 100 - (2 + 4), "stage": 100 - 1, "kiosk": 10 - 4}
        nights = {"mon": 1 + 4 + 32, "tue": 1 + 8, "wed": 4 + 8 + 16}
        remaining["hotel"] = 300 - sum(nights.values())
        await check_views(system, cards, remaining)
        if has_inbox:
            await check_inbox(system)
        await check_cursors(system, kept)
        await check_keys(system)
        await check_convoys(system, kept["convoy"])
        await check_states(system)
        await check_docks(system, kept["dock_version"])
        await check_lockers(system)
        await check_rooms(system)
        await check_party(system, ["cy"])
        await system.get(Room, "lobby").sign("eve", kit.ZONED)
        await check_runs(system, kept["step_key"])
        await check_runs_of_rules_4(system)
        await check_runs_of_rules_5(system)
        await check_runs_of_rules_6(system)
        await check_panel(system)
        await check_jobs(system, ["cy"])
        await kit.reaches(system.get(app.greet, "di"), "waiting")
        assert await system.get(app.export, "e").result() == "uploaded"
        assert World.uploads == 1
        await check_pools(system, kept["bookings"])
        await check_sale(system, kept["sale"])
        await check_hotel(system, nights)
        await check_reservation(system, "hotel~overdue", "expired", 0)
        for id in kit.METERS:
            assert await system.get(Meter, id).tick() == kit.TICKS + 1
        assert await system.get(Card, "erased").load(1) == 100

    # The open holds are overdue now, the kiosk has closed, and the key window has passed.
    cards |= {"alarm": 300, "erased": 100}
    async with kit.system_of(store, directory, kit.WRITTEN + timedelta(hours=30), SETTINGS) as system:
        remaining = {"hall": 1000 - (8 + 64 + 256), "annex": 100 - 2, "stage": 100}
        nights = {"mon": 1 + 32, "tue": 1 + 8, "wed": 8 + 16}
        remaining["hotel"] = 300 - sum(nights.values())
        await check_views(system, cards, remaining)
        await check_keys_after_window(system)
        assert (await system.get(Room, "lobby").read()).guests == ["ann", "bob", "eve"]
        await check_party(system, ["cy", "di"])
        await check_jobs(system, ["cy", "di"])
        await check_sink(system, store, directory)
        await check_sink_records(system, store, directory)
        await check_edited_sink(system, store, directory)
        await check_sinks_of_docks(system, store, directory)
        await check_pools_after_expiry(system, kept["bookings"])
        await check_hotel(system, nights)
        if sys.version_info[:2] != WRITTEN_ON_PYTHON:
            await asyncio.to_thread(accept_tables, kit.database_of(store, directory))
        async with kit.tables_of(system, store, directory) as tables:
            reserved = {"hall": 8 + 64 + 256, "annex": 2, "cellar": 0, "stage": 0, "kiosk": 4}
            reserved["hotel"] = sum(nights.values())
            await check_tables(tables, kept["token"], cards, reserved)
        await check_table_of_docks(system, store, directory)
        assert await kit.keyed(system.get(Card, "ann").load, "unused")(1) == 2500


async def check_copied(directory):
    with pytest.raises(ConfigurationError, match="copied"):
        async with ActorSystem(f"sqlite:///{directory}/copied.db", operations=""):
            pass


def check_handlers_unchanged(database):
    """The handlers of the capacity service's table are not in app.py, so a later release may change them."""
    listed = json.loads(kit.actorkit("projection", "list", "--database", database, "--json"))
    problems = {(each["name"], each["version"]): each["problem"] for each in listed}
    for version in (("cards", 1), ("tills", 1), ("fees", 2), ("baskets", 2), ("mailing", 1)):
        assert problems[version] == "", version


def load(dump):
    subprocess.run(["psql", "-q", "-v", "ON_ERROR_STOP=1"], input=dump, check=True, stdout=subprocess.DEVNULL)


def load_partitions(backup):
    """Load the dumps of the partitions, with this database in their stored addresses."""
    partitions = json.loads((backup / "manifest.json").read_text())["partitions"]
    former = partitions[0]["url"].partition("?")[0]
    present = f"postgresql://{quote(os.environ['PGHOST'], safe='')}/{os.environ['PGDATABASE']}"
    for number in range(len(partitions)):
        dump = (backup / f"partition-{number}.sql").read_bytes()
        load(dump.replace(former.encode(), present.encode()))


def main(directory, source):
    store = source.removesuffix("-backup")
    journal = kit.journal_of(store, directory)
    backup = directory / "partitions-backup"
    if store == "partitions":
        shutil.unpack_archive(f"{backup}.tar", directory)
    if source == "postgresql":
        load((directory / "postgresql.sql").read_bytes())
    elif source == "partitions":
        load_partitions(backup)
    elif source == "partitions-backup":
        kit.actorkit("journal", "restore", journal, backup, "--partition", kit.PARTITIONS[1])
    kept = json.loads((directory / "kept.json").read_text())[store]
    asyncio.run(asyncio.wait_for(read(store, directory, kept), 3 * kit.PATIENCE_S))
    if source == "sqlite":
        asyncio.run(check_copied(directory))
    check_handlers_unchanged(kit.database_of(store, directory))
    assert kit.token_digest(journal) == kept["operator"]
    kit.actorkit("journal", "verify", journal)
    print(f"OK: {source}")


if __name__ == "__main__":
    logs.configure(level="WARNING")
    main(Path(sys.argv[1]).resolve(), sys.argv[2])
