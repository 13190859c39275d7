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
from app import Card, Cards, Guestbook, Meter, Opened, Refund, Room, Statement, Summary, Till, Tills, World

from actorkit import IdempotencyKeyReused, SystemSettings, logs
from actorkit.persistence.settings import PersistenceSettings
from examples.capacity_service.analytics import PoolStates
from examples.capacity_service.domain import PoolIsClosed, ReservationExpired
from examples.capacity_service.entity import Pool

SETTINGS = SystemSettings(persistence=PersistenceSettings(deadline_default_s=kit.PATIENCE_S))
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
}
"""The cards that have not changed since write.py filled the tables."""
CARDS = UNTOUCHED | dict.fromkeys(kit.PAYERS, 900) | {"fund": 400, "new": 600, "friend": 300, "alarm": 100}
"""All cards, once the due messages and reminders are delivered."""


async def check_views(system, cards, remaining):
    """Wait for the values without calling an entity, so that only the stored pending work can bring them about."""

    async def shown_cards():
        return {id: entry.value.cents for id, entry in system.view(Card.summary).items().items()}

    async def shown_pools():
        return {id: entry.value.remaining for id, entry in system.view(Pool.availability).items().items()}

    async def shown_tills():
        return [entry.value for entry in system.view(Till.summary).items().values()]

    for view in (Card.summary, Pool.availability, Till.summary):
        await system.view(view).caught_up(deadline_s=kit.PATIENCE_S)
    await kit.becomes(shown_cards, cards)
    await kit.becomes(shown_pools, remaining)
    await kit.becomes(shown_tills, [Summary(1050, "after the checkpoint")])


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


async def check_rooms(system):
    lobby = await system.get(Room, "lobby").read()
    assert lobby == Guestbook(guests=["ann", "bob"], signed_at=kit.ZONED)
    assert lobby.signed_at.tzinfo == kit.ZONED.tzinfo
    assert await system.get(Room, "closed").read() == Guestbook()
    assert await system.get(Room, "reopened").read() == Guestbook(guests=["bob"])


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


async def check_pools_after_expiry(system, bookings):
    for id in (bookings["held"][0], bookings["moved hold"][0], "hall~resized"):
        await check_reservation(system, id, "expired", 0)
    await check_reservation(system, "hall~to-confirm", "held", 64)


def accept_tables(database):
    """The tables were written on Python 3.11, whose hashes of the handlers cannot be compared with this Python's."""
    for name in ("cards", "tills"):
        kit.actorkit("projection", "accept", name, "--database", database)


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
    assert await rows(Tills, "till", "cents", "is_original") == [("main", 1050, True)]
    history = await rows(PoolStates, "pool", "version", "reserved")
    assert {pool: units for pool, _, units in history} == reserved


async def read(store, directory, kept):
    World.mended = True
    async with kit.system_of(store, directory, kit.WRITTEN + timedelta(hours=2), SETTINGS) as system:
        await check_views(system, CARDS, {"hall": 1000 - (1 + 8 + 64 + 128 + 256), "annex": 100 - (2 + 4)})
        await check_cursors(system, kept)
        await check_keys(system)
        await check_states(system)
        await check_rooms(system)
        await system.get(Room, "lobby").sign("eve", kit.ZONED)
        await check_runs(system, kept["step_key"])
        await check_pools(system, kept["bookings"])
        for id in kit.METERS:
            assert await system.get(Meter, id).tick() == kit.TICKS + 1
        assert await system.get(Card, "erased").load(1) == 100

    # The open holds are overdue now, and the key window has passed.
    cards = CARDS | {"alarm": 300, "erased": 100}
    async with kit.system_of(store, directory, kit.WRITTEN + timedelta(hours=30), SETTINGS) as system:
        await check_views(system, cards, {"hall": 1000 - (8 + 64 + 256), "annex": 100 - 2})
        assert (await system.get(Room, "lobby").read()).guests == ["ann", "bob", "eve"]
        await check_pools_after_expiry(system, kept["bookings"])
        await asyncio.to_thread(accept_tables, kit.database_of(store, directory))
        async with kit.tables_of(system, store, directory) as tables:
            await check_tables(tables, kept["token"], cards, {"hall": 8 + 64 + 256, "annex": 2, "cellar": 0})
        assert await kit.keyed(system.get(Card, "ann").load, "unused")(1) == 2500


def check_handlers_unchanged(database):
    """The handlers of the capacity service's table are not in app.py, so a later release may change them."""
    listed = json.loads(kit.actorkit("projection", "list", "--database", database, "--json"))
    problems = {each["name"]: each["problem"] for each in listed}
    assert problems["cards"] == ""
    assert problems["tills"] == ""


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
        filtered = {"filter": "data"} if sys.version_info >= (3, 11, 4) else {}
        shutil.unpack_archive(f"{backup}.tar", directory, **filtered)
    if source == "postgresql":
        load((directory / "postgresql.sql").read_bytes())
    elif source == "partitions":
        load_partitions(backup)
    elif source == "partitions-backup":
        kit.actorkit("journal", "restore", journal, backup, "--partition", kit.PARTITIONS[1])
    kept = json.loads((directory / "kept.json").read_text())[store]
    asyncio.run(asyncio.wait_for(read(store, directory, kept), 3 * kit.PATIENCE_S))
    check_handlers_unchanged(kit.database_of(store, directory))
    assert kit.token_digest(journal) == kept["operator"]
    kit.actorkit("journal", "verify", journal)
    print(f"OK: {source}")


if __name__ == "__main__":
    logs.configure(level="WARNING")
    main(Path(sys.argv[1]).resolve(), sys.argv[2])
