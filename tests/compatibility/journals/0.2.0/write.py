"""python write.py DIRECTORY: fills a journal with the installed release of actorkit, for read.py of later ones.

SQLite always; with PG_URL (of a role that may create databases) also the schema "released" of a new database.
"""

from __future__ import annotations

import asyncio
import json
import os
import secrets
import sys
from datetime import UTC, datetime, timedelta
from importlib.metadata import version
from pathlib import Path
from typing import Any

import jobs
import jobs_data
import kit
from app import RICH, UNLUCKY, Diary, Stock, Vault, World, faulty, purchase, sleeper

from actorkit import ActorSystem, logs
from actorkit.journal.archive import archive_journal
from actorkit.projection import Projections

NOW = datetime(2026, 6, 1, 10, 10, tzinfo=UTC)
"""Fixed, because the ticks of schedules depend on it."""
TWO_DAYS = timedelta(days=2)


async def fill(system: ActorSystem) -> None:
    await system.get(Vault, "rich").put("one", RICH, "a note")
    await system.get(Vault, "Zoë/東京 [red]").count(1)
    long = system.get(Vault, "long")
    await long.put("early", RICH)
    for first in range(0, kit.KEYS, 100):  # snapshots, and events after them
        keys = (f"k{number}" for number in range(first, first + 100))
        await asyncio.gather(*(long.count.options(idempotency_key=key, deadline_s=30)(1) for key in keys))
    for by in (1, UNLUCKY, 2):  # the second is the dead letter, and the third waits behind it
        await system.get(Vault, "unlucky").count(by)
    await kit.keyed(system)

    sender = system.get(Diary, "sender")
    await sender.post("receiver", ["m1", "m2"])
    await sender.post("receiver", ["m3"])
    await sender.post_refused("picky")
    alarm = system.get(Diary, "alarm")
    for name, hours in (("soon", 1), ("forgotten", 1), ("far", 240)):
        await alarm.later(name, hours)
    await alarm.never_mind("forgotten")

    await system.get(purchase, "done")(RICH, False)
    await system.get(purchase, "approve").start(RICH, True)
    await system.get(purchase, "cancel").start(RICH, True)
    await system.get(sleeper, "nap").start(1)
    await system.get(sleeper, "hibernate").start(240)
    await system.get(faulty, "held").start(False)
    await system.get(faulty, "no").start(True)
    phases = {"approve": "waiting", "cancel": "waiting", "nap": "waiting", "hibernate": "waiting", "no": "refused"}
    for id, phase in {**phases, "held": "held"}.items():

        async def is_there(id: str = id, phase: str = phase) -> bool:
            return (await system.get(kit.RUNS.get(id, faulty), id).status()).phase == phase

        await kit.until(f"the run {id} is {phase}", is_there)


async def write(journal: str, database: str, directory: Path, store: str) -> dict[str, Any]:
    async def listed(text: str, *command: str) -> bool:
        return text in await kit.actorkit(*command)

    World.steps.clear()
    jobs.STEP_KEYS.clear()
    async with kit.vault_of(database, directory, create=True) as vault:
        async with kit.system_of(journal, microseconds(NOW - timedelta(days=31))) as system:
            await jobs_data.fill_early(system, vault)
            moved = await archive_journal(system.store, to=directory / f"{store}-archive", older_than=TWO_DAYS, now=NOW)
            assert moved.records > 30, moved
        async with kit.system_of(journal, microseconds(NOW)) as system:
            await fill(system)
            assert sorted(World.steps) == ["charge approve", "charge cancel", "charge done"], World.steps
            left = await jobs_data.fill(system, vault)
            seen = await kit.entities(system)
            async with Projections(system, database, [Stock, jobs.Members]) as tables:
                await asyncio.wait_for(tables.caught_up(Stock), kit.PATIENCE_S)
                await kit.until(
                    "a dead letter", lambda: listed("parked", "dead-letters", "list", "--database", database)
                )
                rows, members = await kit.rows(tables), await jobs_data.rows(tables)
            await kit.until("a refused message", lambda: listed("not today", "messages", "list", "--journal", journal))
    # Whatever is recorded here has to be what was meant: else a wrong release would become the measure.
    assert seen["vault long"] == repr(({"early": RICH}, kit.KEYS)), seen["vault long"]
    assert (seen["key number 0"], seen[f"key number {kit.KEYS - 1}"]) == ("1", str(kit.KEYS)), seen
    assert "too-many" in seen["key refusal"], seen["key refusal"]
    assert "('unlucky', 1)" in rows["shown"], rows
    assert [row.split("'")[1] for row in members] == ["ann", "erased"], members
    found = {"seen": seen, "rows": rows, "members": members, "left": left, "history": await kit.history(journal)}
    return {"now_us": microseconds(NOW + timedelta(minutes=5)), **found}


def microseconds(moment: datetime) -> int:
    return int(moment.timestamp()) * 10**6


async def main(directory: Path) -> None:
    journal = f"sqlite:///{directory}/journal.db"
    expected: dict[str, Any] = {"actorkit": version("actorkit"), "python": sys.version.split()[0]}
    expected["sqlite"] = await write(journal, f"sqlite:///{directory}/tables.db", directory, "sqlite")
    if os.environ.get("PG_URL"):
        name = f"released_{secrets.token_hex(4)}"
        await kit.sql(os.environ["PG_URL"], f"CREATE DATABASE {name}")
        database = kit.database_url(name)
        expected["postgresql"] = await write(kit.journal_url(database), database, directory, "postgresql")
        expected["postgresql"]["database"] = name
        posted = f"""INSERT INTO {kit.SCHEMA}.inbox(type, id, command, arguments)
            VALUES ('diary', 'inbox', 'note', '{{"text": "posted"}}')"""
        await kit.sql(database, posted)
    (directory / "expected.json").write_text(json.dumps(expected, indent=1) + "\n")
    print(f"written: {directory}, {' and '.join(name for name in ('sqlite', 'postgresql') if name in expected)}")


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    target = Path(sys.argv[1]).resolve()
    if target.exists() and any(target.iterdir()):
        sys.exit(f"{target} is not empty")
    target.mkdir(parents=True, exist_ok=True)
    logs.configure(level=os.environ.get("LOG", "CRITICAL"))
    asyncio.run(main(target))
