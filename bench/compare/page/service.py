"""The sections on the capacity service, and its part of the method page."""

from __future__ import annotations

from collections.abc import Iterator
from statistics import median

from bench.compare.figures import Result, number, service_pairs
from bench.compare.page.cells import (
    extent,
    ratio_extent,
    ratio_spread,
    settings_of,
    spread,
    table,
    verdict,
    versions_of,
)
from bench.compare.service.loads import LOADS, POOLS_PER_REGION
from bench.compare.service.sides import BATCH, CONNECTIONS, SIDES

DISTANCES = {"loopback": "database on loopback", "2ms": "database 2 ms away"}
PEER_TITLES = {"sql": "one statement each", "grouped": "group commit"}

INTRODUCTION = """\
[The capacity service](../examples/capacity_service/README.md) sells units of pools over HTTP, and never oversells.
Its peers are the same service in aiohttp and asyncpg, without actorkit.
[The first](../bench/compare/programs/sql_service.py) runs one SQL statement for each reservation.
[The second](../bench/compare/programs/group_commit_service.py) has its own group commit: all waiting reservations share
one statement. The peers are tuned for each load, and actorkit has its default settings.

{callers} callers each send a request as soon as they have the last answer, and every reservation has an idempotency
key. The callers reserve in any of {pools:,} pools, or all in one hot pool, or read the availability nine times for each
reservation. With the owner hint, a caller sends each reservation to the node that owns the pool."""

NOTES = """\
A node is one process, and so is a peer unless its cell says otherwise. The services, the database and the callers share
{cores} cores, so three nodes show only the cost of a cluster. The database's CPU time matters because you can add nodes
more easily than database servers. [Every load](benchmark-details.md#every-load) has more ratios, and a distant
database."""

GROUP_COMMIT = """\
### What group commit in SQL does, and what it cannot do

Shared commits save database CPU, and they need no framework. The second peer never oversells, answers a repeated key
as it did the first time, shares commits in a hot pool, and runs as several processes. If your rule is one counter, it
is a good design. Its limits are these:

| | SQL with group commit | actorkit |
| --- | --- | --- |
| the rule | is SQL, written twice: for one reservation, and for the sum of many | is one Python method |
| releases, holds and other commands | are missing; each needs its own statements | share the same commits |
| a pool that cannot grant all waiting reservations | runs them again, one by one | decides each in memory |
| a repeated key | rolls back the shared statement; all its reservations run again, one by one | rolls nothing back |
| a rejected key | is forgotten, so a late copy of the request can succeed | gets the same rejection again |
| history | is one row for each reservation | is an event for every change |
| availability | is a query of the database, and is never stale | is read from memory, and can lag behind other nodes |

More SQL could lift most of these limits. The measured loads have no rejections and no repeated keys, so they are the
peer's best case. [Its tests](../tests/compare/test_group_commit.py) count its commits in the other cases."""

DETAILS = """\
Each reservation of a batch counts as a request. Batches of {batch} go to `/rpc/reserve-each` from fewer callers, so
{callers} reservations are still in flight. Against group commit, batches are compared with batches. A read asks for the
availability of {region} pools. Three nodes divide the callers among them. Each peer runs with the numbers of processes
and connections that were fastest under each load. The cores are those that the service and the database use."""

METHOD = """\
## The capacity service

- **Start.** The pools are created with keys, and all processes then restart, so every entity has keys from before its
  activation. They restart again for each distance. After a start, each pool takes {warm_up_each} reservations,
  during which it loads its key filter. A pool with fewer calls since its activation looks each key up in the journal.
- **Rounds.** The sides alternate for {rounds} rounds of {round_s:g} s per load, on one PostgreSQL server, and for
  {distant_rounds} rounds with the distant database. The same processes serve with and without the hint or batches.
  Nodes idle during the rounds of the others, because a frozen node would lose its leases. The table below gives the
  CPU that this takes.
- **Database CPU** is that of all PostgreSQL processes during a round, without the connections of the other sides.
  Checkpoints and vacuum count for the round in which they run, so a median leaves most of their work out. The
  peers are tuned for their rate. With fewer processes or connections they can need less database CPU.
- **The peers** try one and two processes. The first tries {connections} database connections in all. The second tries
  one and two group commits at once in each process (`writers`), and 16 or 64 connections for reads. Each trial lasts
  {trial_s:g} s. The fastest three run again for longer, and the winner runs the rounds. Both validate requests, and
  answer with the same fields. A unique index finds a repeated key, which gets the first answer. They keep no events,
  remember no rejections, and have no metrics, access checks or consistency tokens.
- **Reads** ask for the pools of a random region that have a random number of units left. All of them do. Questions
  hardly ever repeat, so the service's cache of whole answers does not help. actorkit searches its replicated view,
  which can lag behind the writes of other nodes, and keeps each pool's JSON until the pool changes. A peer reads the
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


def rounds_of(case: Result, side: str, name: str) -> list[float]:
    return [each[name] for each in case["sides"][side]["rounds"]]


def middle(case: Result, side: str, name: str) -> float:
    return median(rounds_of(case, side, name))


def cpu_us(case: Result, side: str, *names: str) -> str:
    return " + ".join(f"{middle(case, side, f'{name}_cpu_us'):,.0f}" for name in names)


def whole_cpu_us(case: Result, side: str) -> int:
    """The CPU time that the service and its database servers need for a request: the sum of the printed medians."""
    names = {"service_cpu_us", "server_cpu_us", "standby_cpu_us"} & case["sides"][side]["rounds"][0].keys()
    return sum(round(middle(case, side, name)) for name in names)


def cores_used(case: Result, side: str) -> float:
    return whole_cpu_us(case, side) * middle(case, side, "per_second") / 1e6


def rate_cell(case: Result, side: str) -> str:
    """The median rate, with the number of processes if there are several. Empty if the side did not run."""
    if side not in case["sides"]:
        return ""
    text = f"{middle(case, side, 'per_second'):,.0f}"
    processes = case["sides"][side]["settings"].get("processes", 1)
    if processes > 1:
        text += f" ({processes} processes)"
    return text


def ratio_rows(loads: list[Result]) -> Iterator[list[str]]:
    """The first page's ratios: a row for each peer, with one node's ratio under each of these loads."""
    for peer, title in PEER_TITLES.items():
        yield [f"ratio of one node to {title}", *(verdict(service_pairs(case, "one", peer)) for case in loads)]


def _headline(result: Result) -> str:
    by_name = result["distances"]["loopback"]["loads"]
    names = "many", "hot", "reads"
    loads = [by_name[name] for name in names]
    many = by_name["many"]
    rows = []
    for side in many["sides"]:
        cost = f"{whole_cpu_us(many, side):,} ({middle(many, side, 'server_cpu_us'):,.0f})"
        rows.append([SIDES[side].title, *(rate_cell(case, side) for case in loads), cost])
    rows += ([*row, ""] for row in ratio_rows(loads))
    head = ["requests/s", *(LOADS[name] for name in names), "µs of CPU each in many pools (the database's part)"]
    return table(head, rows)


def service_section(result: Result) -> Iterator[str]:
    yield "## The capacity service"
    yield INTRODUCTION.format_map(result["plan"])
    yield _headline(result)
    yield NOTES.format_map(result["machine"])
    missing = [side.title for name, side in SIDES.items() if name not in result["plan"]["sides"]]
    if missing:
        yield f"This run did not measure: {'; '.join(missing)}."
    yield GROUP_COMMIT


def _every_load(distance: str, result: Result) -> Iterator[str]:
    def cells(load: str, case: Result, side: str) -> Iterator[str]:
        rates = spread
        costs = spread
        ratios = ratio_spread
        if distance == "loopback":  # The headline has these medians.
            rates = extent
            if load == "many":
                costs = extent
            if side == "one":
                ratios = ratio_extent
        yield from (LOADS[load], SIDES[side].title)
        yield rates(rounds_of(case, side, "per_second"))
        yield costs(rounds_of(case, side, "server_cpu_us"))
        yield cpu_us(case, side, "service", "client", "proxy")
        yield f"{cores_used(case, side):.1f}"
        yield from [ratios(service_pairs(case, side, peer)) for peer in SIDES[side].rivals] or ["", ""]

    yield f"With the {DISTANCES[distance]}, an empty query took {number(result['round_trip_ms'])} ms."
    head = ["load", "", "requests/s", "database CPU, µs each", "CPU µs each, service + callers + proxy", "cores used"]
    head += ["÷ one statement each", "÷ group commit"]
    rows = (list(cells(load, case, side)) for load, case in result["loads"].items() for side in case["sides"])
    yield table(head, rows)


def service_details(result: Result) -> Iterator[str]:
    yield "## Every load"
    yield "These are the loads of [the capacity service](benchmarks.md#the-capacity-service)."
    yield DETAILS.format(**result["plan"], region=POOLS_PER_REGION, batch=BATCH)
    for distance, own in result["distances"].items():
        yield from _every_load(distance, own)
    yield (
        f"After a final kill, all {result['verified']:,} acknowledged reservations were stored exactly once. "
        + versions_of(result["versions"])
    )


def service_setups(result: Result) -> Iterator[str]:
    connections = ", ".join(map(str, CONNECTIONS[:-1])) + f" or {CONNECTIONS[-1]}"
    yield METHOD.format(**result["plan"], connections=connections)

    def cells(title: str, case: Result) -> Iterator[str]:
        sides = case["sides"].values()
        yield title
        yield " / ".join(settings_of(side["settings"]) for side in sides if side["settings"])
        yield f"{middle(case, 'sql', 'idle_percent'):.0f}"
        yield " / ".join(f"{middle(case, side, 'at_owner'):.0%}" for side in ("three", "three-hinted"))
        yield " / ".join(f"{sum(each['retries'] for each in side['rounds']):,}" for side in sides)

    head = ["load", "settings, by peer", "% of a core that idle nodes used in the first peer's rounds"]
    head += ["reservations sent to the owner, without / with the hint", "repeated requests, by side"]
    yield table(head, (list(cells(*case)) for case in cases(result)), figures=False)
