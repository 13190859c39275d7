"""How many commands a second does a generated route serve, against a route written by hand, and against row locks?

Each server is one process with a database of its own, on one PostgreSQL server. 64 kept-alive connections reserve from
1,000 stocks, without idempotency keys. The servers are measured in interleaved rounds, after one that is not counted.
All run in the comparison's environment for FastAPI, which the first run installs.
"""

import json
import statistics
from contextlib import ExitStack
from typing import Any

from bench.compare.peers import interpreter
from bench.compare.processes import Postgres, RunningProgram, family_cpu_s, scratch
from bench.compare.schedule import ENTITIES
from bench.http.servers import CONNECTIONS, load
from bench.measure import RESULTS, result

SECONDS = 3.0
ROUNDS = 7
TARGET_BY_HAND = 0.9
TARGET_ROW_LOCKS = 4.0

_STOCKS = "/stock/stock-{}/reserve", [{"units": 1}] * ENTITIES
SERVERS = {
    "generated": (["bench.http.stock_server", "generated"], *_STOCKS),
    "by hand": (["bench.http.stock_server", "by-hand"], *_STOCKS),
    "row locks": (
        ["bench.compare.programs.fastapi_row_locks"],
        "/reserve",
        [{"key": key, "units": 1} for key in range(ENTITIES)],
    ),
}
"""The arguments of ``python -m``, the path and the bodies."""


def run(rounds: int = ROUNDS) -> list[dict[str, Any]]:
    """The medians of the rounds. ``cpu_us`` is the server's time for a request, without the database's."""
    rates: dict[str, list[float]] = {name: [] for name in SERVERS}
    cpu_us: dict[str, list[float]] = {name: [] for name in SERVERS}
    RESULTS.mkdir(exist_ok=True)
    with scratch(RESULTS) as directory, Postgres(directory / "postgres") as postgres, ExitStack() as stack:
        programs = {}
        for name, (arguments, _, _) in SERVERS.items():
            command = [interpreter("fastapi"), "-m", *arguments]
            programs[name] = stack.enter_context(RunningProgram(command, postgres.new_database(), directory))
            programs[name].description()
        for number in range(rounds + 1):
            for name, (_, path, bodies) in SERVERS.items():
                before_s = family_cpu_s(programs[name].pid)
                rate = load(programs[name].port, path, bodies, SECONDS)["per_second"]
                if number:
                    rates[name].append(rate)
                    cpu_us[name].append((family_cpu_s(programs[name].pid) - before_s) * 1e6 / (rate * SECONDS))
    return [
        result(
            f"commands through a generated route, {CONNECTIONS} connections, against {baseline}",
            "1/s",
            rates["generated"],
            rates[name],
            target=target,
            cpu_us=statistics.median(cpu_us["generated"]),
            floor_cpu_us=statistics.median(cpu_us[name]),
        )
        for name, baseline, target in (
            ("by hand", "the same written by hand in aiohttp", TARGET_BY_HAND),
            ("row locks", "FastAPI with row locks", TARGET_ROW_LOCKS),
        )
    ]


if __name__ == "__main__":
    print(json.dumps(run(), indent=2))
