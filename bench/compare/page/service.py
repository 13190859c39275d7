"""The section on the capacity service, and its part of the method page."""

from __future__ import annotations

from collections.abc import Iterator
from statistics import median

from bench.compare.figures import Result, number, service_pairs
from bench.compare.page.cells import division, division_and_range, measured_on, settings_of, spread, table
from bench.compare.service.loads import LOADS, POOLS_PER_REGION
from bench.compare.service.measuring import CONNECTIONS, PEER, SIDES

DISTANCES = {"loopback": "database on loopback", "2ms": "database 2 ms away"}
OURS = [side for side in SIDES if side != PEER]

INTRODUCTION = """\
[The capacity service](../examples/capacity_service/README.md) sells units of pools over HTTP, and never oversells. It
runs with its default settings, on one node and on three. [Its peer](../bench/compare/programs/sql_service.py) is the
same service without actorkit: aiohttp and asyncpg, with one SQL statement for a reservation and an indexed query for
availability. The peer runs with the numbers of processes and connections that were fastest under each load.

{callers} callers each send a request as soon as they have the last answer, and every reservation has an idempotency
key. They reserve in any of {pools:,} pools, or all in one hot pool, or read the availability of {region} pools nine
times for each reservation. With the owner hint, a caller sends each reservation to the node that owns the pool.
actorkit answers reads from memory, which can lag behind the writes of other nodes. The peer reads the database.

Each cell divides actorkit's requests per second by the peer's, in the median pair of {rounds} alternating rounds. Above
one, actorkit is faster. All nodes, the database and the callers share {cores} cores, so three nodes show the cost of a
cluster, and not what three machines can do."""

METHOD = """\
## The capacity service

- **Start.** The pools are created with keys, and all processes then restart, so every entity has keys from before its
  activation. They restart again for each distance. After a start, each pool takes {warm_up_each} reservations,
  during which it loads its key filter. A pool with fewer calls since its activation looks each key up in the journal.
- **Rounds.** The four sides alternate for {rounds} rounds of {round_s:g} s per load, on one PostgreSQL server. The
  three nodes are the same with and without the hint. Nodes idle during the rounds of the others, because a frozen node
  would lose its leases. The table below gives the CPU that this takes from the peer's rounds.
- **The peer** tries one and two processes, with {connections} database connections in all, for {trial_s:g} s each. The
  fastest three run again for longer, and the winner runs the rounds. It validates requests, and answers with the same
  fields. A unique index finds a repeated key, which gets the first answer. It keeps no history, remembers no
  rejections, and has no metrics, access checks or consistency tokens.
- **Reads** ask for the pools of a random region that have a random number of units left. All of them do. Questions
  hardly ever repeat, so the service's cache of whole answers does not help. actorkit searches its replicated view,
  which can lag behind the writes of other nodes, and keeps each pool's JSON until the pool changes. The peer reads the
  table, so it is never stale.
- **The callers** share one process with a minimal HTTP client. They are spread evenly over the nodes or processes, with
  one connection each. With the hint, each has a connection to every node, but still one request in flight. After
  status 429, 503 or 504, a caller repeats its request with the same key.
- **Distance.** A TCP proxy on loopback holds everything that is sent to the database for 2 ms. It shares the cores, so
  its CPU time slows the side with more round trips more than a real network would. The nodes reach each other
  directly, though nodes in three zones would be as far from each other as from the database.
- **Checks.** One key is sent to all processes at once after every start, and must always get the first answer. At the
  end all processes are killed. A new one must then find exactly the acknowledged reservations in every pool, and no
  two answers may name the same version of a pool."""


def cases(result: Result) -> Iterator[tuple[str, Result]]:
    """The results of each load at each distance, with their titles."""
    for distance, own in result["distances"].items():
        for load, case in own["loads"].items():
            yield f"{LOADS[load]}, {DISTANCES[distance]}", case


def _middle(case: Result, side: str, name: str) -> float:
    return median(each[name] for each in case["sides"][side]["rounds"])


def _cpu_us(case: Result, side: str, *names: str) -> str:
    return " + ".join(f"{_middle(case, side, f'{name}_cpu_us'):,.0f}" for name in names)


def _details(distance: str, result: Result) -> Iterator[str]:
    def cells(load: str, case: Result, side: str) -> Iterator[str]:
        yield from (LOADS[load], SIDES[side], spread([each["per_second"] for each in case["sides"][side]["rounds"]]))
        yield "" if side == PEER else division_and_range(service_pairs(case, side, PEER))
        yield from (_cpu_us(case, side, "service", "server"), _cpu_us(case, side, "client", "proxy"))

    yield f"With the {DISTANCES[distance]}, an empty query took {number(result['round_trip_ms'])} ms."
    head = ["load", "", "requests/s", "÷ peer", "CPU µs each, service + server", "CPU µs each, callers + proxy"]
    yield table(head, (list(cells(load, case, side)) for load, case in result["loads"].items() for side in SIDES))


def service_section(result: Result) -> Iterator[str]:
    yield "## The capacity service"
    yield INTRODUCTION.format(**result["plan"], region=POOLS_PER_REGION, cores=result["machine"]["cores"])
    rows = ([title, *(division(service_pairs(case, side, PEER)) for side in OURS)] for title, case in cases(result))
    yield table(["load", *(SIDES[side].removeprefix("actorkit, ") for side in OURS)], rows)
    for distance, own in result["distances"].items():
        yield from _details(distance, own)
    yield (
        f"After a final kill, all {result['verified']:,} acknowledged reservations were stored exactly once. "
        + measured_on(result, result["versions"])
    )


def service_setups(result: Result) -> Iterator[str]:
    connections = ", ".join(map(str, CONNECTIONS[:-1])) + f" or {CONNECTIONS[-1]}"
    yield METHOD.format(**result["plan"], connections=connections)

    def cells(title: str, case: Result) -> Iterator[str]:
        yield from (title, settings_of(case["settings"]), f"{_middle(case, PEER, 'idle_percent'):.0f}")
        yield " / ".join(f"{_middle(case, side, 'at_owner'):.0%}" for side in ("three", "three-hinted"))
        yield " / ".join(f"{sum(each['retries'] for each in case['sides'][side]['rounds']):,}" for side in SIDES)

    head = ["load", "the peer's settings", "% of a core that idle nodes used in its rounds"]
    head += ["reservations sent to the owner, without / with the hint", "repeated requests, by side"]
    yield table(head, (list(cells(*case)) for case in cases(result)), figures=False)
