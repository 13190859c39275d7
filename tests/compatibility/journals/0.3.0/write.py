"""python write.py DIRECTORY: fill three journals with release 0.3.0, for read.py.

PGHOST, PGUSER and PGDATABASE must name an empty database, and pg_dump must be on the PATH.
"""

import asyncio
import json
import shutil
import subprocess
import sys
from contextlib import suppress
from datetime import timedelta
from pathlib import Path

import app
import kit
from app import Rename, TooLittle, Wallet, World

import actorkit
from actorkit import Cron, OutcomeUnknown, Schedule, SystemSettings, Unavailable, Worker, logs
from actorkit.journal.parts import parts_of
from actorkit.journal.protocols import Refused
from actorkit.workers.listing import read_pool
from actorkit.workflow.settings import WorkflowSettings

SETTINGS = SystemSettings(workflows=WorkflowSettings(stop_timeout_s=0))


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
    """Fill one journal, and return the key of the held step."""
    World.steps.clear()
    async with kit.system_of(store, directory, kit.WRITTEN, SETTINGS) as system:
        await fill_wallets(system)
        await fill_runs(system)
        await fill_pool(system)
        await leave_promises_open(system)
    return World.keys["visa"]


def main(directory):
    assert actorkit.__version__ == "0.3.0"
    directory.mkdir()
    keys = {store: asyncio.run(write(store, directory)) for store in ("sqlite", "postgresql")}
    subprocess.run(["pg_dump", "--no-owner", "--file", directory / "postgresql.sql"], check=True)

    home, second = kit.PARTITIONS
    kit.actorkit("journal", "create", home, "--partition", second, "--shards", str(kit.SHARDS), "--no-standby")
    keys["partitions"] = asyncio.run(write("partitions", directory))
    kit.actorkit("journal", "backup", home, directory / "backup")
    shutil.make_archive(directory / "backup", "tar", directory, "backup")
    shutil.rmtree(directory / "backup")
    (directory / "step-keys.json").write_text(json.dumps(keys, indent=1) + "\n")


if __name__ == "__main__":
    logs.configure(level="CRITICAL")
    main(Path(sys.argv[1]).resolve())
