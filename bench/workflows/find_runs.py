"""How long does the first page of a search by attribute take among a million runs, on SQLite and on PostgreSQL?

Each run has two attributes, and a page has 100 runs. The rows are inserted with SQL, and the tables are not analyzed.
``python -m bench.workflows.find_runs --size 100000`` runs it with fewer.
"""

from __future__ import annotations

import json
import sqlite3
import time
from contextlib import closing
from pathlib import Path
from typing import Any

import click

import actorkit
from actorkit import logs
from actorkit._postgres.driver import asyncpg
from actorkit.journal.engine.run_attributes import digest_of
from actorkit.journal.postgres.store import PostgresJournal
from actorkit.journal.protocols import Store
from actorkit.journal.sqlite.store import SqliteJournal
from actorkit.workflow.storage.listing import RunFilter, newest_runs
from bench.measure import result, scratch
from tests.support.postgres import running_server

SIZE = 1_000_000
CUSTOMERS = 4_999
ROUNDS = 7
BOUND_MS = 100
SEARCHES = {
    "a rare value": RunFilter(attributes={"customer": "c-7"}),
    "a common value": RunFilter(attributes={"region": "eu"}),
    "a common and a rare value": RunFilter(attributes={"region": "eu", "customer": "c-7"}),
    "a common value in a rare phase": RunFilter(attributes={"region": "eu"}, phases=("held",)),
    "a common value in a common phase": RunFilter(attributes={"region": "eu"}, phases=("done",), workflow="w1"),
    "a common value without its name": RunFilter(attribute_value="eu"),
}


def _statements(size: int, as_text: str) -> str:
    """The SQL that fills the tables. ``as_text`` converts an expression to the engine's type for names."""
    text = as_text.format
    runs = f"""
        WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {size})
        INSERT INTO run SELECT {text("'w' || (i % 3) || '/' || (10000000 + i)")}, {text("'w' || (i % 3)")},
            {text("CASE i % 2003 WHEN 0 THEN 'held' ELSE 'done' END")}, '', i, i, 0, '', NULL FROM n;"""
    for name, values in {"region": ["eu", "us"], "customer": [f"c-{n}" for n in range(CUSTOMERS)]}.items():
        rows = ", ".join(f"({n}, '{value}', {digest_of(value)})" for n, value in enumerate(values))
        runs += f"""
            CREATE TEMPORARY TABLE {name}(n integer PRIMARY KEY, value text, digest bigint);
            INSERT INTO {name} VALUES {rows};
            INSERT INTO run_attribute SELECT stream, '{name}', {text("value")}, digest, begun_us
                FROM run CROSS JOIN {name} WHERE n = begun_us % {len(values)};"""
    return runs


async def _measure(engine: str, store: Store, size: int) -> list[dict[str, Any]]:
    lines: list[dict[str, Any]] = []
    for name, wanted in SEARCHES.items():
        times_ms, found = list[float](), 0
        for _ in range(ROUNDS):
            begun_s = time.perf_counter()
            found = len(await newest_runs(store, wanted, limit=100))
            times_ms.append((time.perf_counter() - begun_s) * 1e3)
        question = f"find {name} among {size:,} runs on {engine}"
        lines.append(result(question, "ms", times_ms, [BOUND_MS] * ROUNDS, target=1.0, at_most=True, found=found))
    return lines


async def _on_sqlite(file: Path, size: int) -> list[dict[str, Any]]:
    store = SqliteJournal(file)
    await store.open(4)
    await store.close()
    with closing(sqlite3.connect(file)) as db:
        db.executescript(f"PRAGMA cache_size = -300000; BEGIN; {_statements(size, '{}')} COMMIT;")
    await store.open(4)
    try:
        return await _measure("SQLite", store, size)
    finally:
        await store.close()


async def _on_postgres(url: str, size: int) -> list[dict[str, Any]]:
    store = PostgresJournal(url)
    await store.open(4)
    connection = await asyncpg.connect(url, server_settings={"search_path": "actorkit"})
    try:
        await connection.execute(_statements(size, "convert_to({}, 'UTF8')"))
        return await _measure("PostgreSQL", store, size)
    finally:
        await connection.close()
        await store.close()


def run(size: int = SIZE) -> list[dict[str, Any]]:
    with scratch() as directory:
        lines = actorkit.run(_on_sqlite(directory / "runs.db", size))
    with running_server() as server:
        return lines + actorkit.run(_on_postgres(server.url, size))


@click.command()
@click.option("--size", default=SIZE, type=click.IntRange(1), help="The number of runs.")
def main(size: int) -> None:
    logs.configure(level="WARNING")
    click.echo(json.dumps(run(size), indent=1))


if __name__ == "__main__":
    main()
