"""python read.py DIRECTORY: does the installed release of actorkit read what write.py has left there, whole, and
finish what is pending? Exits with status 0 or 1, and says why in its last line. It works on copies.

Data in PostgreSQL needs PG_URL, and on another server first `psql PG_URL -f postgresql.sql`, of `pg_dump --create`;
ONLY=sqlite or ONLY=postgresql leaves the other out.
"""

from __future__ import annotations

import asyncio
import json
import os
import secrets
import shutil
import sys
import tempfile
import traceback
from pathlib import Path
from typing import Any

HOUR_US = 3600 * 10**6
LIMIT_S = 600
checked: list[str] = []
wrong: list[str] = []
notes: list[str] = []


def has(found: Any, expected: Any) -> bool:
    """Equal, but a later release may add members to a JSON object."""
    if isinstance(found, dict) and isinstance(expected, dict):
        return all(name in found and found[name] == value for name, value in expected.items())
    return bool(found == expected)


async def read(store: str, journal: str, database: str, directory: Path, expected: dict[str, Any]) -> None:
    import jobs
    import jobs_data
    import kit
    from app import RICH, Approval, Diary, Stock, Vault, World, faulty, purchase, sleeper

    from actorkit import IdempotencyKeyReused, RunCancelled
    from actorkit.projection import Projections

    def same(what: str, found: Any, wanted: Any) -> None:
        checked.append(what)
        if found != wanted:
            wrong.append(f"{store}: {what}")
            print(f"{store}: {what}:\n    expected {wanted!r:.400}\n    found    {found!r:.400}")

    async def becomes(what: str, id: str, wanted: list[str]) -> None:
        async def has_all() -> bool:
            return len(await system.get(Diary, id).texts()) >= len(wanted)

        await kit.until(what, has_all)
        same(what, await system.get(Diary, id).texts(), wanted)

    async def result(what: str, run: Any) -> Any:
        try:
            return await asyncio.wait_for(run.result(), kit.PATIENCE_S)
        except TimeoutError:
            raise TimeoutError(f"{what} does not end: {await run.status()}") from None

    World.mended, World.steps[:] = True, []
    seen = expected["seen"]
    jobs.STEP_KEYS.clear()
    history = await kit.history(journal)
    same("rejections", [each["rejection"]["code"] for each in history if "rejection" in each], ["too-many"])
    events = [each for each in history if "rejection" not in each]
    same("history", len(events) == len(expected["history"]) and all(map(has, events, expected["history"])), True)
    same("dead letter", "parked" in await kit.actorkit("dead-letters", "list", "--database", database), True)
    same("refused message", (await kit.actorkit("messages", "retry", "--all", "--journal", journal)).split()[0], "1")

    async with kit.system_of(journal, expected["now_us"] + 2 * HOUR_US) as system:
        await system.get(Vault, "long").all()
        if system.counters.snapshots_ignored or system.counters.events_replayed > kit.KEYS:
            notes.append(f"{store}: snapshots were not used")  # allowed: they are expendable
        found = await kit.entities(system)
        for what, wanted in seen.items():
            same(what, found.get(what), wanted)
        try:
            reused = await system.get(Vault, "keyed").count.options(idempotency_key="count")(6)
        except IdempotencyKeyReused:
            reused = "refused"
        same("a key with other arguments", reused, "refused")

        await becomes("pending messages", "receiver", ["m1", "m2", "m3"])
        await system.get(Diary, "sender").post("receiver", ["m4"])
        await becomes("a new message in the same lane", "receiver", ["m1", "m2", "m3", "m4"])
        await becomes("the refused message, tried again", "picky", ["second try"])
        await becomes("the reminder that is due", "alarm", ["soon"])
        if store == "postgresql":
            await becomes("the row of the inbox", "inbox", ["posted"])

        same("the sleeping run", 1 <= await result("the sleeping run", system.get(sleeper, "nap")) < 3, True)
        same("the steps of the sleeping run", await system.get(Diary, "nap").texts(), ["asleep", "awake"])
        same("the held run", await result("the held run", system.get(faulty, "held")), "mended")
        same("the steps of the held run", await system.get(Diary, "held").texts(), ["begun"])

        await system.get(purchase, "approve").signal(Approval("eve"), about=RICH)
        (first, drawn), [receipt] = seen["diary approve"], seen["diary approve a"]
        ended = await result("the approved run", system.get(purchase, "approve"))
        same("the approved run", repr(ended), repr((f"{drawn} {receipt}", RICH)))
        same("its steps", await system.get(Diary, "approve").texts(), [first, drawn, "approved by eve"])

        await system.get(purchase, "cancel").cancel()
        try:
            ended = await result("the cancelled run", system.get(purchase, "cancel"))
        except RunCancelled:
            ended = "cancelled"
        same("the cancelled run", ended, "cancelled")
        done = seen["diary cancel"]
        same("its undos", await system.get(Diary, "cancel").texts(), [*done, *(f"not {each}" for each in done[::-1])])
        [receipt] = await system.get(Diary, "cancel a").texts()
        async with kit.vault_of(database, directory, create=False) as vault:
            steps = await jobs_data.finish(system, vault, expected["left"], same)
        same("functions that have run", sorted(World.steps), sorted([f"refund {receipt}", *steps]))

        async with Projections(system, database, [Stock, jobs.Members]) as tables:

            async def is_healed() -> bool:
                return "('unlucky', 16)" in (await kit.rows(tables))["shown"]

            await kit.until("the dead letter is taken, and the event behind it", is_healed)
            rows = await kit.rows(tables)
            for id, row in expected["rows"].items():
                if id != "unlucky":
                    same(f"row {id}", rows.get(id), row.replace("('unlucky', 1)", "('unlucky', 16)"))
            same("rows with models", await jobs_data.rows(tables), expected["members"])
            more = system.get(Vault, "long").count.options(idempotency_key="new")
            same("a command on the old state", [await more(1), await more(1)], [kit.KEYS + 1] * 2)
            await tables.reached(Stock, "long", deadline_s=kit.PATIENCE_S)
            same("a new event in the table", f"('long', {kit.KEYS + 1})" in (await kit.rows(tables))["shown"], True)
        same("no reminder too early", await system.get(Diary, "alarm").texts(), ["soon"])
        same("no waking too early", await system.get(Diary, "hibernate").texts(), ["asleep"])

    async with kit.system_of(journal, expected["now_us"] + 241 * HOUR_US) as system:
        await becomes("the far reminder", "alarm", ["soon", "far"])
        same("the long sleep", 240 <= await result("the long sleep", system.get(sleeper, "hibernate")) < 242, True)
        same("ticks, once", len(await system.get(Diary, "ticks").texts()), 4)
        same("messages, once", await system.get(Diary, "receiver").texts(), ["m1", "m2", "m3", "m4"])
    await kit.actorkit("journal", "verify", journal)


async def read_store(store: str, directory: Path, expected: dict[str, Any]) -> None:
    import kit

    with tempfile.TemporaryDirectory() as name:
        scratch = Path(name)
        for file in directory.glob("*.db*"):  # noqa: ASYNC240 - nothing else runs yet
            shutil.copy(file, scratch)
        filtered = {"filter": "data"} if sys.version_info >= (3, 11, 4) else {}
        shutil.unpack_archive(directory / "archives.tar", scratch, **filtered)
        archive = str(scratch / f"{store}-archive")
        if store == "sqlite":
            journal, database = f"sqlite:///{scratch}/journal.db", f"sqlite:///{scratch}/tables.db"
            await kit.actorkit("journal", "move-archive", journal, "--to", archive)
            await read(store, journal, database, scratch, expected[store])
            return
        if not os.environ.get("PG_URL"):
            raise RuntimeError("there is data in PostgreSQL: set PG_URL, or ONLY=sqlite")
        name, server = f"released_read_{secrets.token_hex(4)}", os.environ["PG_URL"]
        await kit.sql(server, f"CREATE DATABASE {name} TEMPLATE {expected[store]['database']}")
        try:
            database = kit.database_url(name)
            await kit.actorkit("journal", "move-archive", kit.journal_url(database), "--to", archive)
            await read(store, kit.journal_url(database), database, scratch, expected[store])
        finally:
            await kit.sql(server, f"DROP DATABASE {name} WITH (FORCE)")


def main(directory: Path) -> int:
    stores: list[str] = []
    try:
        from actorkit import logs

        logs.configure(level=os.environ.get("LOG", "CRITICAL"))
        expected = json.loads((directory / "expected.json").read_text())
        stores = ["sqlite", *(["postgresql"] if "postgresql" in expected else [])]
        stores = os.environ["ONLY"].split(",") if os.environ.get("ONLY") else stores
    except Exception as error:  # noqa: BLE001
        wrong.append(repr(error))
    for store in stores:
        try:
            asyncio.run(asyncio.wait_for(read_store(store, directory, expected), LIMIT_S))
        except Exception as error:  # noqa: BLE001 - whatever it is, the data was not read
            traceback.print_exc(file=sys.stdout)
            wrong.append(f"{store}: {type(error).__name__}: {' '.join(str(error).split())[:250]}")
    if wrong:
        print(f"BROKEN: {len(wrong)} wrong: {'; '.join(wrong[:4])}")
        return 1
    print(f"OK: {len(checked)} checks of {', '.join(stores)}" + "".join(f"; {note}" for note in notes))
    return 0


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]).resolve()) if len(sys.argv) == 2 else __doc__)
