"""What write.py and read.py share: both look at the data in the same way, through public names only."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import sqlalchemy as sa
from app import RICH, Diary, Stock, TooMany, Vault, faulty, purchase, sleeper
from jobs import SCHEDULES, Member

from actorkit import ActorSystem
from actorkit import Vault as KeyVault
from actorkit.projection import Projections

PATIENCE_S = float(os.environ.get("PATIENCE_S", "45"))
SCHEMA = "released"
KEYS = 4300
"""More idempotency keys than an entity of 0.2.0 has in memory."""
VAULTS = ("rich", "long", "Zoë/東京 [red]", "unlucky", "keyed")
DIARIES = ("approve", "approve a", "cancel", "done", "nap", "hibernate")
RUNS = {"approve": purchase, "cancel": purchase, "done": purchase, "nap": sleeper, "hibernate": sleeper, "no": faulty}


class ShiftedClock:
    """Begins at a given moment: so data is read as if two hours after it was written, also years later."""

    def __init__(self, now_us: int) -> None:
        self._by_us = now_us - time.time_ns() // 1000

    def wall_us(self) -> int:
        return time.time_ns() // 1000 + self._by_us

    def lease_s(self) -> float:
        return time.monotonic()


def system_of(journal: str, now_us: int) -> ActorSystem:
    listen = os.environ.get("LISTEN")  # host:port, where only certain ports may be used
    entities, clock = [Vault, Diary, Member], ShiftedClock(now_us)
    return ActorSystem(journal, entities=entities, schedules=SCHEDULES, clock=clock, listen=listen, operations="")


def vault_of(database: str, directory: Path, *, create: bool) -> KeyVault:
    if database.startswith("sqlite"):
        return KeyVault(f"sqlite:///{directory}/keys.db", create=create)
    return KeyVault(database, erasures=f"sqlite:///{directory}/postgresql-erasures.db", create=create)


async def actorkit(*arguments: str) -> str:
    """Runs the command line of the release; raises where it fails."""
    command = [str(Path(sys.executable).with_name("actorkit")), *arguments]
    options: dict[str, Any] = {"cwd": Path(__file__).parent, "env": {**os.environ, "COLUMNS": "300"}, "timeout": 120}
    done = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, **options)
    if done.returncode:
        raise RuntimeError(f"actorkit {' '.join(arguments[:2])}: {(done.stdout + done.stderr).strip()[-300:]}")
    return done.stdout


async def until(what: str, holds: Callable[[], Awaitable[bool]]) -> None:
    end_s = time.monotonic() + PATIENCE_S
    while not await holds():
        if time.monotonic() > end_s:
            raise TimeoutError(f"not within {PATIENCE_S:.0f} s: {what}")
        await asyncio.sleep(0.1)


def database_url(name: str) -> str:
    """PG_URL with another database."""
    parts = urlsplit(os.environ["PG_URL"])
    return f"{parts.scheme}://{parts.netloc}/{name}" + (f"?{parts.query}" if parts.query else "")


def journal_url(database: str) -> str:
    return f"{database}{'&' if '?' in database else '?'}schema={SCHEMA}"


async def sql(url: str, statement: str) -> None:
    import asyncpg

    connection = await asyncpg.connect(url)
    try:
        await connection.execute(statement)
    finally:
        await connection.close()


async def keyed(system: ActorSystem) -> dict[str, str]:
    """Commands with keys: the first time they act, and ever after they have the same outcomes."""
    vault = system.get(Vault, "keyed")
    found = {"reply": repr(await vault.put.options(idempotency_key="clé 1")("it", RICH))}
    try:
        found["refusal"] = f"none: {await vault.count_to.options(idempotency_key='refused')(0)}"
    except TooMany as refusal:
        found["refusal"] = repr((refusal.code, refusal.reason, dict(refusal.details)))
    found["count"] = repr(await vault.count.options(idempotency_key="count")(-5))  # now count_to(0) would succeed
    for number in (0, 1, KEYS // 2, KEYS - 1):
        found[f"number {number}"] = repr(await system.get(Vault, "long").count.options(idempotency_key=f"k{number}")(1))
    return found


async def entities(system: ActorSystem) -> dict[str, Any]:
    """All that does not change by itself."""
    seen: dict[str, Any] = {f"key {name}": value for name, value in (await keyed(system)).items()}
    for id in VAULTS:
        seen[f"vault {id}"] = repr(await system.get(Vault, id).all())
    for id in DIARIES:
        if id != "nap":
            seen[f"diary {id}"] = await system.get(Diary, id).texts()
    for version in (1, 1500):
        past = await system.state_at(Vault, "long", version=version)
        seen[f"past {version}"] = [repr(past.state), past.time_us]
    for id, kind in RUNS.items():
        if id != "nap":
            status = await system.get(kind, id).status()
            seen[f"status {id}"] = [status.phase, status.waits]
    seen["result done"] = repr(await system.get(purchase, "done")(RICH, False))
    seen["parts done"] = [[part.offset, part.value] async for part in system.get(purchase, "done").parts()]
    try:
        seen["result no"] = await system.get(faulty, "no").result()
    except TooMany as refusal:
        seen["result no"] = repr((refusal.reason, dict(refusal.details)))
    view = system.view(Vault.total)
    await until("the system is ready", lambda: _is_ready(system))
    seen["view"] = {id: [entry.value, entry.version] for id, entry in view.items().items()}
    return json.loads(json.dumps(seen))


async def _is_ready(system: ActorSystem) -> bool:
    return system.ready is None


async def rows(tables: Projections) -> dict[str, str]:
    table = tables.table(Stock)
    async with tables.engine.connect() as db:
        found = {row.vault: repr(tuple(row)) for row in await db.execute(sa.select(table))}
        found["shown"] = repr(sorted(map(tuple, await db.execute(sa.text("SELECT vault, count FROM stock")))))
    return found


async def history(journal: str) -> list[Any]:
    return [
        json.loads(line)
        for line in (await actorkit("history", "vault/keyed", "--json", "--journal", journal)).splitlines()
    ]
