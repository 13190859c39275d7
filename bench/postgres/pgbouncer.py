"""Commands per second through PgBouncer in transaction mode, against direct connections. Needs PgBouncer.

    python -m bench.postgres.pgbouncer [ROUNDS [COMMANDS_EACH [IN_FLIGHT]]]

Each measurement is a new process on a new journal, and the two sides are interleaved.
"""

from __future__ import annotations

import sys
from statistics import median

from bench.against_checkout import THIS_TREE, calls_per_second
from tests.support.pgbouncer import running_pgbouncer
from tests.support.postgres import running_server

TARGET = 0.8


def main(rounds: int = 7, each: int = 50, in_flight: int = 1000) -> None:
    with running_server() as server, running_pgbouncer(server, "transaction") as pooled:

        def measure(url: str) -> float:
            return calls_per_second(THIS_TREE, f"{url}&schema={server.new_schema()}", each, in_flight)

        pairs = [(measure(server.url), measure(pooled)) for _ in range(rounds)]
    direct, through = map(median, zip(*pairs, strict=True))
    print(f"direct: {direct:,.0f}/s")
    print(f"PgBouncer, transaction mode: {through:,.0f}/s, {through / direct:.2f} of direct (target {TARGET})")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
