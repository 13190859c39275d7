"""The stop for the last pass of a copy from one database into partitions: ``python -m bench.copy_stop``.

It seeds a journal by SQL and copies it as if in use. Each round then adds events and changes runs, and times the whole
command ``actorkit journal copy``. Afterwards it marks the copy as unfinished again, so ``--keep`` can reuse both.
"""

from __future__ import annotations

import argparse
import asyncio
import shutil
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from actorkit._postgres.driver import Connection, asyncpg
from actorkit.ids import shard_of
from actorkit.journal.engine.positions import POSITION_BITS
from actorkit.journal.postgres import PostgresJournal
from actorkit.journal.tools.copying import copy_journal
from tests.support.partitions import create_journal
from tests.support.postgres import PostgresServer

_SHARDS = 256
_STREAMS = 400
"""The entities of each shard, which take turns in its log."""
_EVENTS = f"""
    INSERT INTO source.record
    SELECT start + n + 1, start + n % {_STREAMS} + 1, n / {_STREAMS} + 1, 1, 1700000000000000 + n, 1, 'Deposited',
        '\\xc420'::bytea || sha256(int8send(start + n)), '\\xc420'::bytea || sha256(int8send(-start - n))
    FROM (SELECT head, shard::bigint << {POSITION_BITS} AS start FROM source.shard ORDER BY shard) AS each,
        generate_series(head, head + $1 - 1) AS n"""
_RUNS = """
    INSERT INTO source.run SELECT convert_to('order/' || md5(n::text), 'UTF8'), 'order', 'done', '', n, n, 0, ''
    FROM generate_series(1, $1) AS n ON CONFLICT (stream) DO UPDATE SET changed_us = run.changed_us + 1"""


async def grow(db: Connection, events: int, runs: int) -> None:
    await db.execute(_EVENTS, each := -(-events // _SHARDS))
    await db.execute("UPDATE source.shard SET epoch = 1, head = head + $1", each)
    await db.execute(_RUNS, runs)


async def seed(db: Connection, events: int) -> None:
    names: list[list[bytes]] = [[] for _ in range(_SHARDS)]
    for n in range(2 * _SHARDS * _STREAMS):
        names[shard_of(f"account/{n}", _SHARDS)].append(b"account/%d" % n)
    rows = [((shard << POSITION_BITS) + n + 1, names[shard][n]) for shard in range(_SHARDS) for n in range(_STREAMS)]
    await db.executemany("INSERT INTO source.stream VALUES ($1, $2)", rows)
    await grow(db, events, 0)


async def copy_in_use(source: PostgresJournal, url: str) -> None:
    target, begun_s = PostgresJournal(url), time.perf_counter()
    await source.announce("node", b"", joins=True)
    await copy_journal(source, target, in_use=True, progress=lambda *_: None)
    await source.depart("node")
    await target.close()
    print(f"pass in use: {time.perf_counter() - begun_s:.1f} s", flush=True)


async def measure(server: PostgresServer, options: argparse.Namespace) -> None:
    url, urls = f"{server.url}&schema=source", [f"{server.url}&schema=p{n}" for n in range(options.partitions)]
    source, db = PostgresJournal(url), await asyncpg.connect(server.url)
    await source.open(_SHARDS)
    if not await db.fetchval("SELECT sum(head) FROM source.shard"):
        await seed(db, options.events)
        if len(urls) > 1:
            create_journal(urls, shards=_SHARDS)
    elif len(urls) > 1:
        # The kept databases have a new socket.
        await db.executemany("UPDATE p0.partition SET url = $2 WHERE number = $1", list(enumerate(urls)))
    await grow(db, 0, options.runs)
    await copy_in_use(source, urls[0])
    await source.close()
    await db.execute("VACUUM ANALYZE")
    await db.execute("CHECKPOINT")
    command = [sys.executable, "-c", "from actorkit.cli.main import main; main()", "journal", "copy", url, urls[0]]
    mark = await db.fetchval("SELECT value FROM p0.meta WHERE name = 'generation'")
    for _ in range(options.rounds):
        events, runs = await db.fetchrow("SELECT sum(head), (SELECT count(*) FROM source.run) FROM source.shard")
        await grow(db, options.new, changed := min(runs, options.new // 10))
        begun_s = time.perf_counter()
        await asyncio.to_thread(subprocess.run, command, check=True, capture_output=True)
        took_s = time.perf_counter() - begun_s
        print(f"last pass, {events:,} events (+{options.new:,}), {runs:,} runs ({changed:,} changed): {took_s:.1f} s")
        await db.execute("UPDATE p0.meta SET value = $1 WHERE name = 'generation'", mark)
        await db.execute("INSERT INTO p0.meta SELECT 'compared:1:' || shard, head FROM source.shard")
    await db.close()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("events", type=int, nargs="?", default=10_000_000)
    parser.add_argument("--new", type=int, default=50_000, help="events since the previous pass")
    parser.add_argument("--runs", type=int, default=0, help="rows in the table of runs; may grow between calls")
    parser.add_argument("--partitions", type=int, default=4)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--keep", type=Path, help="a directory in the temporary one that keeps the databases")
    options = parser.parse_args()
    with ExitStack() as stack:
        server = PostgresServer(Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="actorkit-postgres-"))))
        if options.keep:
            if options.keep.exists():
                shutil.rmtree(server.data)
            else:
                server.data.rename(options.keep)
            server.data.symlink_to(options.keep.resolve())
        stack.callback(server.stop)
        server.start()
        asyncio.run(measure(server, options))


if __name__ == "__main__":
    main()
