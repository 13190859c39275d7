"""Does the time of ``actorkit trace`` depend on the size of the journal?

    python -m bench.lineage [RECORDS]

It traces one request with 1,000 effects in a SQLite journal that has nothing else, and in one with RECORDS other
records that all have an index entry.
"""

from __future__ import annotations

import json
import sqlite3
import sys
import time
from contextlib import closing
from pathlib import Path
from typing import Any

import actorkit
from actorkit import ActorSystem
from actorkit.ids import LINK_BYTES, LINK_MARK
from actorkit.journal.sqlite.links import index_newest
from actorkit.queries.lineage import read_lineage
from bench.measure import interleaved, result, scratch
from bench.pools import Counter

RECORDS = 1_000_000
EVENTS = 1_000
ROUNDS = 3
TARGET = 1.5

_FILL = f"""
    WITH RECURSIVE numbers(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < ?)
    INSERT INTO record(log, stream, sequence, type, version, time_us, epoch, payload, metadata)
    SELECT -n, 0, n, 'Reserved', 1, n, 1, zeroblob(40),
        CAST(x'97' || zeroblob(100) || x'{LINK_MARK.hex()}' || randomblob({LINK_BYTES}) AS BLOB) FROM numbers"""


async def _measure(directory: Path, records: int) -> dict[str, Any]:
    async with (
        ActorSystem(f"sqlite:///{directory}/small.db") as small,
        ActorSystem(f"sqlite:///{directory}/large.db") as large,
    ):
        for system in (small, large):
            with actorkit.context(request="r"):
                for number in range(EVENTS // 2):
                    await system.get(Counter, f"c-{number}").pass_on(1, "receiver")
    with closing(sqlite3.connect(directory / "large.db")) as db, db:
        db.execute(_FILL, (records,))
        index_newest(db, [b"\x97"] * records)

    async def trace(system: ActorSystem) -> float:
        begin_s = time.perf_counter()
        lineage = await read_lineage(system.store, "r")
        took_s = time.perf_counter() - begin_s
        assert lineage is not None
        assert sum(1 for _ in lineage.walk()) == EVENTS
        return took_s * 1000

    async with (
        ActorSystem(f"sqlite:///{directory}/small.db") as small,
        ActorSystem(f"sqlite:///{directory}/large.db") as large,
    ):
        values, floors = await interleaved(lambda: trace(large), lambda: trace(small), rounds=ROUNDS)
    question = f"a trace of {EVENTS:,} events among {records:,} records, against an otherwise empty journal"
    return result(question, "ms", values, floors, target=TARGET, at_most=True)


def run(records: int = RECORDS) -> dict[str, Any]:
    with scratch() as directory:
        return actorkit.run(_measure(directory, records))


if __name__ == "__main__":
    print(json.dumps(run(*map(int, sys.argv[1:]))))
