"""Durable commands a second on one PostgreSQL server: release 7f5fd7a, this tree, and this tree through PgBouncer.

    python -m bench.postgres_connections [ROUNDS [COMMANDS_EACH [IN_FLIGHT]]]

Each measurement is a new process on a new journal, and the three are interleaved. Needs PgBouncer and the git history.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import median

from tests.compatibility.history import unpack_release
from tests.pgbouncer import running_pgbouncer
from tests.postgres import running_server

RELEASE = "7f5fd7a"
TARGET_DIRECT = 0.97
TARGET_POOLED = 0.8
_PROGRAM = """
import asyncio, sys, time
import actorkit
from bench.pools import Counter

async def main(url, each, in_flight):
    async def caller(pool, count):
        for _ in range(count):
            await pool.reserve(1)

    async with actorkit.ActorSystem(url) as system:
        pools = [system.get(Counter, f"pool-{n}") for n in range(in_flight)]
        for count in (5, each):  # the first pass warms up
            begun_s = time.perf_counter()
            await asyncio.gather(*(caller(pool, count) for pool in pools))
        print(each * in_flight / (time.perf_counter() - begun_s))

actorkit.run(main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3])))
"""


def commands_per_second(tree: Path, url: str, each: int, in_flight: int) -> float:
    """Measures the actorkit in ``tree``, in a new process."""
    command = [sys.executable, "-c", _PROGRAM, url, str(each), str(in_flight)]
    return float(subprocess.check_output(command, cwd=tree, env={**os.environ, "PYTHONPATH": str(tree)}))


def main(rounds: int = 7, each: int = 50, in_flight: int = 1000) -> None:
    here = Path(__file__).parent.parent
    with tempfile.TemporaryDirectory() as directory, running_server() as server:
        released: Path = unpack_release(RELEASE, Path(directory))  # type: ignore[no-untyped-call]
        with running_pgbouncer(server, "transaction") as pooled:
            sides = [(released, server.url), (here, server.url), (here, pooled)]
            rates: list[list[float]] = [[], [], []]
            for _ in range(rounds):
                for (tree, url), found in zip(sides, rates, strict=True):
                    found.append(commands_per_second(tree, f"{url}&schema={server.new_schema()}", each, in_flight))
    before, direct, through = map(median, rates)
    print(f"{RELEASE}: {before:,.0f}/s")
    print(f"direct: {direct:,.0f}/s, {direct / before:.2f} of {RELEASE} (target {TARGET_DIRECT})")
    print(f"PgBouncer, transaction mode: {through:,.0f}/s, {through / direct:.2f} of direct (target {TARGET_POOLED})")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
