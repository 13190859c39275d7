"""Commands per second through PgBouncer in transaction mode, against direct connections. Needs PgBouncer.

    python -m bench.postgres.pgbouncer [ROUNDS [COMMANDS_EACH [IN_FLIGHT]]]

Each measurement is a new process on a new journal, and the two sides are interleaved.
"""

from __future__ import annotations

import subprocess
import sys
from statistics import median

from tests.support.pgbouncer import running_pgbouncer
from tests.support.postgres import running_server

TARGET = 0.8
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


def main(rounds: int = 7, each: int = 50, in_flight: int = 1000) -> None:
    with running_server() as server, running_pgbouncer(server, "transaction") as pooled:

        def measure(url: str) -> float:
            journal = f"{url}&schema={server.new_schema()}"
            return float(subprocess.check_output([sys.executable, "-c", _PROGRAM, journal, str(each), str(in_flight)]))

        pairs = [(measure(server.url), measure(pooled)) for _ in range(rounds)]
    direct, through = map(median, zip(*pairs, strict=True))
    print(f"direct: {direct:,.0f}/s")
    print(f"PgBouncer, transaction mode: {through:,.0f}/s, {through / direct:.2f} of direct (target {TARGET})")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
