"""Time and memory of migrating a SQLite journal from schema 1: ``python -m bench.storage.migration``."""

from __future__ import annotations

import os
import sqlite3
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path

from bench.measure import scratch
from tests.compatibility.history import unpack_data

_GROW = """
    WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < ?)
    INSERT INTO record(log, stream, sequence, type, version, time_us, epoch, payload, metadata, key, outcome)
    SELECT log + 10000 + i, stream, 10000 + i, type, version, time_us, epoch, payload, metadata, 'key ' || i, outcome
    FROM n, (SELECT * FROM record WHERE key = 'sale')"""
"""Repeats one record. Each has a key and an outcome, which is the most work for the migration."""


def migrate(directory: Path, events: int) -> None:
    journal = unpack_data("0.1.0", directory) / "journal.db"
    with closing(sqlite3.connect(journal, isolation_level=None)) as db:
        db.execute(_GROW, (events,))
    size_mb, begun_s = journal.stat().st_size / 1e6, time.perf_counter()
    program = "from actorkit.cli.main import main; main()"
    command = [sys.executable, "-c", program, "journal", "upgrade", f"sqlite:///{journal}"]
    _, status, usage = os.wait4(subprocess.Popen(command, stdout=subprocess.DEVNULL).pid, 0)
    assert status == 0
    took_s = time.perf_counter() - begun_s
    print(f"migrating {events:,} events ({size_mb:.0f} MB): {took_s:.1f} s, at most {usage.ru_maxrss >> 10} MiB")


if __name__ == "__main__":
    for size in (100_000, 1_000_000):
        with scratch() as folder:
            migrate(folder, size)
