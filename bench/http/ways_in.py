"""What does each way in cost, against the same entity behind a bare aiohttp route in an embedded system?

Each server is one process with a database of its own, on one PostgreSQL server. 64 kept-alive connections send keyed
commands to 3,000 entities, or read a page of 20 entries. For the stream, 200 clients follow that page while one caller
changes it. The servers are measured in interleaved rounds, after one that is not counted.
"""

import json
import statistics
from contextlib import ExitStack
from typing import Any

from bench.compare.processes import Postgres, family_cpu_s, scratch
from bench.http.servers import free_port, load, post, process
from bench.measure import RESULTS, result

SECONDS = 0.4
ROUNDS = 21
"""Many short rounds, because a shared machine changes its speed within seconds."""
ENTITIES = 3_000

BARE = "a bare aiohttp route"
SERVICE = "the whole capacity service"
HOSTED = {
    "that route under actorkit node": ("bare", 1.15),
    "that route with configure_routes and authorize": ("with_users", 1.25),
    "Api": ("generated", 1.25),
    "a FastAPI route under actorkit node": ("with_fastapi", 1.8),
}
"""The function of ``stock_apps``, and the target."""
TARGET_SERVICE = 1.3

_ORDERS = [{"units": 1}] * ENTITIES
_RESERVATIONS = [{"pool_id": f"p-{number}", "quantity": 1} for number in range(ENTITIES)]


def _command(name: str, port: int, database: str) -> list[str]:
    if name == BARE:
        return ["bench.http.stock_apps", str(port), database]
    options = ["--http", f"127.0.0.1:{port}", "--journal", database]
    if name == SERVICE:
        return ["examples.capacity_service", "node", *options]
    api = f"bench.http.stock_apps:{HOSTED[name][0]}"
    return ["actorkit", "node", "bench.http.stock_apps", "--api", api, "--operations", "", *options]


def _load(work: str, name: str, port: int) -> dict[str, float]:
    if name == SERVICE:
        return load(port, "/rpc/reserve", _RESERVATIONS, SECONDS, keyed=True)
    if work == "a keyed command":
        return load(port, "/stock/s-{}/reserve", _ORDERS, SECONDS, keyed=True)
    if work == "a page":
        return load(port, "/shelf/sold?limit=20", [], SECONDS)
    return load(port, "/shelf/s-0/reserve", _ORDERS[:1], SECONDS, connections=1, followed="/shelf/sold?limit=20")


def run(rounds: int = ROUNDS) -> list[dict[str, Any]]:
    """The medians of the rounds, in the server's CPU time without the database's."""
    targets = {name: target for name, (_, target) in HOSTED.items()}
    works = {"a keyed command": targets | {SERVICE: TARGET_SERVICE}, "a page": targets, "a streamed page": targets}
    lines: list[dict[str, Any]] = []
    RESULTS.mkdir(exist_ok=True)
    with scratch(RESULTS) as directory, Postgres(directory / "postgres") as postgres, ExitStack() as stack:
        ports = {name: free_port() for name in (BARE, *HOSTED, SERVICE)}
        pids = {
            name: stack.enter_context(process(*_command(name, port, postgres.new_database()), port=port))
            for name, port in ports.items()
        }
        for reservation in _RESERVATIONS:
            post(ports[SERVICE], "/rpc/pools", {"pool_id": reservation["pool_id"], "capacity": 1_000_000_000})
        for name in (BARE, *HOSTED):
            for number in range(100):
                post(ports[name], f"/shelf/s-{number}/reserve", _ORDERS[0])
        for work, compared in works.items():
            cpu_us: dict[str, list[float]] = {name: [] for name in (BARE, *compared)}
            p99_ms: dict[str, list[float]] = {name: [] for name in cpu_us}
            for _ in range(rounds + 1):
                for name in cpu_us:
                    before_s = family_cpu_s(pids[name])
                    seen = _load(work, name, ports[name])
                    cpu_us[name].append((family_cpu_s(pids[name]) - before_s) * 1e6 / seen["count"])
                    p99_ms[name].append(seen["p99_ms"])
            for name, target in compared.items():
                question = f"CPU of {work}: {name}, against {BARE}"
                tail = statistics.median(p99_ms[name][1:])
                values = cpu_us[name][1:]
                lines.append(result(question, "us", values, cpu_us[BARE][1:], target=target, at_most=True, p99_ms=tail))
    return lines


if __name__ == "__main__":
    print(json.dumps(run(), indent=2))
