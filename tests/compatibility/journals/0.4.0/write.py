"""python write.py DIRECTORY: fill three journals with release 0.4.0, for read.py.

PGHOST, PGUSER and PGDATABASE must name an empty database, and pg_dump must be on the PATH.
"""

import asyncio
import json
import shutil
import subprocess
import sys
from contextlib import suppress
from datetime import timedelta
from decimal import Decimal
from pathlib import Path

import app
import kit
from app import Basket, Rename, TooLittle, Wallet, World

import actorkit
from actorkit import Cron, OutcomeUnknown, Schedule, SystemSettings, Unavailable, Worker, logs, writes
from actorkit.journal.parts import parts_of
from actorkit.journal.protocols import Refused
from actorkit.workers.listing import read_pool
from actorkit.workflow.settings import WorkflowSettings

SETTINGS = SystemSettings(workflows=WorkflowSettings(stop_timeout_s=0))
YEAR_2100_US = 4_102_444_800 * 10**6


async def fill_wallets(system):
    def wallet(id):
        return system.get(Wallet, id)

    for id in ("ann", "buyer", "sender", "closed", "reused", *kit.PAYERS):
        await wallet(id).move(100)
    await wallet("saver").move(0, "before the snapshot")
    for _ in range(11):
        await wallet("saver").save(100)
    await wallet("reused").close()
    await wallet("reused").move(3)

    ann = wallet("ann")
    bob = wallet("bob")
    await system.atomically(ann.move(-30), bob.move(30), wallet("saver").balance(), idempotency_key="paid")
    with suppress(TooLittle):
        await system.atomically(ann.move(200), bob.move(-200), idempotency_key="rejected")
    await kit.share(system)
    await system.atomically(wallet("closed").close(), bob.move(500))

    for id in kit.RECEIVERS:
        await wallet("sender").post(id, ["early", "late 1", "late 2"])
        await kit.becomes(wallet(id).notes, ["early"])
    await wallet("alarm").later("soon", 1)
    await wallet("alarm").later("far", 240)


async def fill_runs(system):
    for id, customer in [("sent", "acme"), ("paused", "acme"), ("cancelled", "globex")]:
        run = system.get(app.order, id)
        await run.with_attributes(customer=customer).start(f"{id} item")

        async def waits(run=run):
            return list((await run.status()).waits)

        await kit.becomes(waits, ["str"])
    sent = system.get(app.order, "sent")
    await sent.signal("post")
    await sent.result()
    await kit.reaches(await sent.fork("forked", step="signal str#1"), "waiting")
    paused = system.get(app.order, "paused")
    await paused.pause("suspected fraud")
    await paused.signal("bike")
    await kit.reaches(paused, "paused")
    await system.pause(app.greeting, "out of cards")
    await system.get(app.greeting, "g").start()
    await kit.reaches(system.get(app.greeting, "g"), "paused")

    film = system.get(app.film, "f")
    assert await film.ask(Rename("Teaser"), start=film.start("Draft"), idempotency_key="answered") == "Draft"
    with suppress(OutcomeUnknown):
        await film.ask(Rename("Trailer"), idempotency_key="open", deadline_s=1)

    await system.get(app.payment, "held").start("visa")
    await kit.reaches(system.get(app.payment, "held"), "held")

    await app.gate.override(system, at_once=0, reason="closed for repair")
    await system.get(app.visit, "v").start()
    await kit.reaches(system.get(app.visit, "v"), "waiting")

    schedule = system.get(Schedule, "yearly")
    await schedule.set(Cron("0 0 1 6 *", timeout_s=3600).runs(app.report))
    await schedule.trigger()

    async def reports():
        return [run.phase async for run in system.runs(app.report)]

    await kit.becomes(reports, ["waiting"])

    restock = system.get(app.restock, "r")
    await restock.with_attributes(**{"actorkit.owner": "ann"}).start()

    async def tries():
        return [run.tries async for run in system.runs(app.restock)]

    await kit.becomes(tries, [1])

    async def has_committed():
        return "book committed" in World.steps

    await system.get(app.invoice, "i").start()
    await kit.becomes(has_committed, True)


async def fill_pool(system):
    album = system.get(app.album, "a")

    async def waits():
        return list((await album.status()).waits)

    async def queued():
        return (await read_pool(system.store, "cpu")).waiting

    async with Worker(system, {"cpu": 1}):
        await system.get(app.encode, "done")("done")
        await album.start()
        await kit.becomes(waits, ["bool"])
    await album.signal(True)
    for clip, priority in [("low", 0), ("high", 3), ("middle", 1)]:
        await system.get(app.encode.options(key="acme", priority=priority), clip).start(clip)
    await system.get(app.encode.delayed(timedelta(days=10)), "delayed").start("delayed")
    await kit.becomes(queued, 4)


async def fill_baskets(system, store, directory):
    """Fill the tables, add events that they lack, and return write tokens."""

    def basket(id):
        return system.get(Basket, id)

    async with kit.tables_of(system, store, directory) as tables:
        for id, title, cents, days in [("a", "pears", 250, 3), ("b", "fig", 1999, 1), ("c", "cherries", 75, 2)]:
            await basket(id).label(title, Decimal(cents) / 100, kit.WRITTEN + timedelta(days=days))
            await basket(id).add(["tea", "jam", "tea"])
        await basket("a").remove("jam")
        await basket("discarded").add(["tea", "jam"])
        with writes() as broken:
            # No child key may contain NUL, so Lines keeps this event as a dead letter.
            await basket("broken").add(["\0"])
        await tables.caught_up(app.Lines, deadline_s=kit.PATIENCE_S)
        await tables.caught_up(app.Latest, deadline_s=kit.PATIENCE_S)
    with writes() as pending:
        await basket("a").double()
        await system.atomically(basket("b").remove("tea"), basket("c").add(["tea", "bread"]))
        await basket("discarded").discard()
    with writes() as many:
        for number in range(70):
            await basket(f"empty-{number}").double()
    return {"pending": pending.token, "broken": broken.token, "many": many.token}


async def first_cursors(system):
    """Return the cursors after the first entry of the view in each order, and after the first run of a listing."""
    view = system.view(Basket.listing)
    await view.caught_up(deadline_s=kit.PATIENCE_S)
    cursors = {str(order): view.select().page(order, limit=1).next for order in kit.ORDERS}
    page = await system.runs(attributes={"customer": "acme"}).page(1)
    cursors["runs"] = page.next
    return cursors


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
    assert await system.get(Wallet, "till").balance() == 8
    promises = await parts_of(system.store).promises.read_promises(range(kit.SHARDS), after=(-1, ""), limit=10)
    assert sorted(each.stream for each in promises) == [f"wallet/{id}" for id in kit.PAYERS], promises
    assert {each.shard % 2 for each in promises} == {0, 1}, "both partitions must have a held entity"


async def write(store, directory):
    """Fill one journal, and return the values that the program was given and may have kept."""
    World.fences.clear()
    World.steps.clear()
    async with kit.system_of(store, directory, kit.WRITTEN, SETTINGS) as system:
        await fill_wallets(system)
        await fill_runs(system)
        await fill_pool(system)
        kept = {"step_key": World.keys["visa"]}
        kept["tokens"] = await fill_baskets(system, store, directory)
        kept["cursors"] = await first_cursors(system)
        await kit.fence_of_task()
        # As a node whose clock is ahead would. On SQLite, only the stored number keeps later tokens above this one.
        kept["fence"] = await parts_of(system.store).fences.next_fence(YEAR_2100_US)
        await leave_promises_open(system)
        assert "compact_transactions" in await system.store.features()
    return kept


def back_up(journal, directory, name):
    kit.actorkit("journal", "backup", journal, directory / name)
    shutil.make_archive(directory / name, "tar", directory, name)
    shutil.rmtree(directory / name)


def main(directory):
    assert actorkit.__version__ == "0.4.0"
    directory.mkdir()
    kept = {store: asyncio.run(write(store, directory)) for store in ("sqlite", "postgresql")}
    subprocess.run(["pg_dump", "--no-owner", "--file", directory / "postgresql.sql"], check=True)
    back_up(kit.journal_of("postgresql", directory), directory, "postgresql-backup")

    home, second = kit.PARTITIONS
    kit.actorkit("journal", "create", home, "--partition", second, "--shards", str(kit.SHARDS), "--no-standby")
    kept["partitions"] = asyncio.run(write("partitions", directory))
    back_up(home, directory, "partitions-backup")
    (directory / "kept.json").write_text(json.dumps(kept, indent=1) + "\n")


if __name__ == "__main__":
    logs.configure(level="CRITICAL")
    main(Path(sys.argv[1]).resolve())
