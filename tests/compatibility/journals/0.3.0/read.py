"""python read.py DIRECTORY SOURCE: check a journal that write.py has left, and finish its pending work.

SOURCE is sqlite, postgresql, partitions or backup. The last two use the same files: ``partitions`` loads them with
psql, which gives the journal as its nodes left it, and ``backup`` uses ``actorkit journal restore``. All but sqlite
need an empty database in PGHOST, PGUSER and PGDATABASE, and psql on the PATH. The files in DIRECTORY are changed.
"""

import asyncio
import json
import os
import shutil
import subprocess
import sys
from datetime import timedelta
from pathlib import Path
from urllib.parse import quote

import app
import kit
import pytest
from app import Rename, TooLittle, Wallet, World

from actorkit import IdempotencyKeyReused, RunCancelled, Schedule, SystemSettings, Worker, logs
from actorkit.persistence.settings import PersistenceSettings
from actorkit.workers.listing import read_pool

SETTINGS = SystemSettings(persistence=PersistenceSettings(deadline_default_s=kit.PATIENCE_S))


async def check_transactions(system):
    def wallet(id):
        return system.get(Wallet, id)

    assert await wallet("saver").balance() == 1100
    assert await wallet("saver").notes() == ["before the snapshot"]
    assert [await wallet(id).balance() for id in kit.PAYERS] == [97, 98, 98, 98]
    assert await kit.collect(system) == (98, 98, 98, 98, None, None, 8)
    await kit.becomes(wallet("friend").notes, ["promised"])
    await kit.becomes(wallet("p1").notes, ["promised"])

    ann = wallet("ann")
    bob = wallet("bob")
    replies = await system.atomically(ann.move(-30), bob.move(30), wallet("saver").balance(), idempotency_key="paid")
    assert replies == (70, 30, 1100)
    with pytest.raises(TooLittle, match="bob has only 30") as rejection:
        await system.atomically(ann.move(200), bob.move(-200), idempotency_key="rejected")
    assert rejection.value.call_index == 1
    with pytest.raises(IdempotencyKeyReused):
        await system.atomically(ann.move(-1), bob.move(1), idempotency_key="paid")
    assert await system.atomically(bob.move(-5), ann.move(5)) == (525, 75)


async def check_messages(system):
    for id in kit.RECEIVERS:
        await system.get(Wallet, "sender").post(id, ["new"])
    for id in kit.RECEIVERS:
        await kit.becomes(system.get(Wallet, id).notes, ["early", "late 1", "late 2", "new"])
    await kit.becomes(system.get(Wallet, "alarm").notes, ["soon"])


async def check_orders(system):
    async def found(**filters):
        return sorted([run.id async for run in system.runs(**filters)])

    assert await found(attributes={"customer": "acme"}) == ["forked", "paused", "sent"]
    assert await found(attributes={"customer": "acme", "stage": "sent"}) == ["sent"]
    assert await found(parent="order/paused") == ["for-paused"]
    assert await found(fork_of="order/sent") == ["forked"]
    assert await system.get(app.order, "sent").result() == "sent item packed for sent, sent by post as sent"

    forked = system.get(app.order, "forked")
    await forked.signal("van")
    assert await forked.result() == "sent item packed for sent, sent by van as forked"

    paused = system.get(app.order, "paused")
    status = await paused.status()
    assert status.phase == "paused"
    assert "suspected fraud" in status.why
    assert status.attributes == {"customer": "acme", "stage": "packed"}
    await paused.resume()
    assert await paused.result() == "paused item packed for paused, sent by bike as paused"
    assert await found(attributes={"stage": "sent"}) == ["forked", "paused", "sent"]

    cancelled = system.get(app.order, "cancelled")
    await cancelled.cancel()
    with pytest.raises(RunCancelled):
        await cancelled.result()


async def check_other_runs(system, step_key):
    film = system.get(app.film, "f")
    assert await film.ask(Rename("Teaser"), start=film.start("Draft"), idempotency_key="answered") == "Draft"
    await film.signal(True)
    assert await film.result() == "Trailer"
    assert await film.ask(Rename("Trailer"), idempotency_key="open") == "Teaser"

    assert await system.get(app.invoice, "i").result() == [30, 42]

    schedule = system.get(Schedule, "yearly")

    async def timed_out():
        return (await schedule.status()).timed_out

    await kit.becomes(timed_out, 1)
    (report,) = [run async for run in system.runs(app.report)]
    with pytest.raises(RunCancelled):
        await system.get(app.report, report.id).result()

    payment = system.get(app.payment, "held")
    greeting = system.get(app.greeting, "g")
    visit = system.get(app.visit, "v")
    await kit.reaches(payment, "held")
    await kit.reaches(greeting, "paused")
    await kit.reaches(visit, "waiting")
    assert World.steps == ["book 12"], "no stored step runs again, and nothing passes a pause or the closed limit"
    assert World.keys == {}
    await payment.resume()
    assert await payment.result() == "visa charged"
    assert World.keys == {"visa": step_key}
    await system.resume(app.greeting)
    assert await greeting.result() == "card packed"
    await app.gate.reset(system)
    assert await visit.result() == "gift packed"


async def check_pool(system):
    World.steps.clear()
    assert (await read_pool(system.store, "cpu")).waiting == 4
    async with Worker(system, {"cpu": 1}):
        for clip in ("done", "low", "middle", "high"):
            assert await system.get(app.encode, clip).result() == f"{clip} encoded"
        assert await system.get(app.album, "a").result() == ["first encoded", "second encoded"]
    assert World.steps == ["encode high", "encode second", "encode middle", "encode low"]


async def check_view(system, expected):
    view = system.view(Wallet.summary)

    async def balances():
        return {id: entry.value.cents for id, entry in view.items().items()}

    await kit.becomes(balances, expected)
    assert list(view.find(is_empty=True, limit=10).entries) == ["alarm"]


async def read(store, directory, step_key):
    World.mended = True
    balances = {"ann": 75, "bob": 525, "saver": 1100, "reused": 3, "buyer": 80, "seller": 20, "sender": 84}
    balances |= {"p0": 97, "p1": 98, "p2": 98, "p3": 98, "till": 8, "friend": 1, "alarm": 0}
    balances |= dict.fromkeys(kit.RECEIVERS, 4)
    async with kit.system_of(store, directory, kit.WRITTEN + timedelta(hours=2), SETTINGS) as system:
        await check_transactions(system)
        await check_messages(system)
        await check_orders(system)
        await check_other_runs(system, step_key)
        await check_pool(system)
        await check_view(system, balances)
        assert await system.get(Wallet, "alarm").notes() == ["soon"]
    later = kit.WRITTEN + timedelta(days=11)
    async with kit.system_of(store, directory, later, SETTINGS) as system, Worker(system, {"cpu": 1}):
        assert await system.get(app.encode, "delayed").result() == "delayed encoded"
        await kit.becomes(system.get(Wallet, "alarm").notes, ["soon", "far"])
        await check_view(system, balances)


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
    store = "partitions" if source == "backup" else source
    journal = kit.journal_of(store, directory)
    filtered = {"filter": "data"} if sys.version_info >= (3, 11, 4) else {}
    shutil.unpack_archive(directory / "backup.tar", directory, **filtered)
    if source == "postgresql":
        load((directory / "postgresql.sql").read_bytes())
    elif source == "partitions":
        load_partitions(directory / "backup")
    elif source == "backup":
        kit.actorkit("journal", "restore", journal, directory / "backup", "--partition", kit.PARTITIONS[1])
    step_key = json.loads((directory / "step-keys.json").read_text())[store]
    asyncio.run(asyncio.wait_for(read(store, directory, step_key), 3 * kit.PATIENCE_S))
    kit.actorkit("journal", "verify", journal)
    print(f"OK: {source}")


if __name__ == "__main__":
    logs.configure(level="WARNING")
    main(Path(sys.argv[1]).resolve(), sys.argv[2])
