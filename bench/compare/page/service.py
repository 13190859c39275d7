"""The section on the capacity service, and its part of the method page."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from statistics import median

from bench.compare.figures import Result, number, service_pairs
from bench.compare.page.cells import division_and_range, measured_on, settings_of, spread, table
from bench.compare.service.loads import LOADS, POOLS_PER_REGION
from bench.compare.service.sides import BATCH, CONNECTIONS, SIDES

DISTANCES = {"loopback": "database on loopback", "2ms": "database 2 ms away"}
PEER_TITLES = {"sql": "one statement each", "grouped": "SQL with group commit"}

INTRODUCTION = """\
[The capacity service](../examples/capacity_service/README.md) sells units of pools over HTTP, and never oversells. It
runs with its default settings, on one node and on three. One node also runs on [the compiled wheel](how-to/compile.md).
The two peers are the same service in aiohttp and asyncpg,
without actorkit. [The first](../bench/compare/programs/sql_service.py) runs one SQL statement for each reservation.
[The second](../bench/compare/programs/group_commit_service.py) has its own group commit: all waiting reservations share
one statement. Each peer runs with the numbers of processes and connections that were fastest under each load.

{callers} callers each send a request as soon as they have the last answer, and every reservation has an idempotency
key. They reserve in any of {pools:,} pools, or all in one hot pool, or read the availability of {region} pools nine
times for each reservation. With the owner hint, a caller sends each reservation to the node that owns the pool.
Batches of {batch} go to `/rpc/reserve-each` from fewer callers, so {callers} reservations are still in flight.

You can add nodes more easily than database servers, so the table gives the database's CPU time beside the rates.
All nodes, the database and the callers share {cores} cores, and three nodes divide the callers among them. Their rows
therefore show the cost of a cluster, and not
[what three machines can do](explanation/capacity-planning.md#what-more-nodes-gain)."""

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
### Every load

A rate is the median of the rounds, and parentheses hold their range. Each reservation of a batch counts as a request.
A division shows the pair of rounds with the median ratio; above one, actorkit is faster. Against group commit, batches
are compared with batches."""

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


def middle(case: Result, side: str, name: str) -> float:
    return median(each[name] for each in case["sides"][side]["rounds"])


def cpu_us(case: Result, side: str, *names: str) -> str:
    return " + ".join(f"{middle(case, side, f'{name}_cpu_us'):,.0f}" for name in names)


def whole_cpu_us(case: Result, side: str) -> int:
    """The CPU time that the service and its database servers need for a request: the sum of the printed medians."""
    names = {"service_cpu_us", "server_cpu_us", "standby_cpu_us"} & case["sides"][side]["rounds"][0].keys()
    return sum(round(middle(case, side, name)) for name in names)


def cores_used(case: Result, side: str) -> float:
    return whole_cpu_us(case, side) * middle(case, side, "per_second") / 1e6


def _whole_cpu(case: Result, work: str) -> str:
    costs = (
        f"{title} {whole_cpu_us(case, side):,} µs on {cores_used(case, side):.1f} cores"
        for side, title in ({"one": "one node"} | PEER_TITLES).items()
        if side in case["sides"]
    )
    return f"The whole CPU of service and database, for {work}: {', '.join(costs)}."


def headline(result: Result) -> Iterator[str]:
    """The table that leads the page. It has each side's rate under each load once."""
    loads = result["distances"]["loopback"]["loads"]

    def cell(load: str, side: str, name: str) -> str:
        if side not in loads[load]["sides"]:
            return ""
        figure = f"{middle(loads[load], side, name):,.0f}"
        processes = loads[load]["sides"][side]["settings"].get("processes", 1)
        if name == "per_second" and processes > 1:
            return f"{figure} ({processes} processes)"
        return figure

    columns = {
        f"reservations/s in {result['plan']['pools']:,} pools": ("many", "per_second"),
        "database CPU for each, µs": ("many", "server_cpu_us"),
        "reservations/s in one hot pool": ("hot", "per_second"),
        "requests/s at nine reads per write": ("reads", "per_second"),
    }
    rows = (
        [SIDES[side].title, *(cell(load, side, name) for load, name in columns.values())]
        for side in loads["many"]["sides"]
    )
    yield table(["", *columns], rows)
    yield (
        "These are the medians of {rounds} interleaved rounds in one run of actorkit {release} ({commit}), with "
        "PostgreSQL {server_version} on the same {cores} cores of {processor}. A node is one process, and runs pure "
        "Python unless its row says compiled. An SQL service has one process, or two where that was faster. "
        "[Every load](#every-load) has the ratios. In {pools:,} pools:"
    ).format_map(result["plan"] | result["machine"] | result["postgres"])
    sentences = [
        _whole_cpu(loads["many"], "a reservation"),
        _whole_cpu(loads["reads"], "a request at nine reads per write"),
    ]
    yield "\n".join(f"- {sentence}" for sentence in sentences)


def _details(distance: str, result: Result) -> Iterator[str]:
    def cells(load: str, case: Result, side: str) -> Iterator[str]:
        yield from (LOADS[load], SIDES[side].title)
        yield spread([each["per_second"] for each in case["sides"][side]["rounds"]])
        yield spread([each["server_cpu_us"] for each in case["sides"][side]["rounds"]])
        yield cpu_us(case, side, "service", "client", "proxy")
        yield from [division_and_range(service_pairs(case, side, peer)) for peer in SIDES[side].rivals] or ["", ""]

    yield f"With the {DISTANCES[distance]}, an empty query took {number(result['round_trip_ms'])} ms."
    head = ["load", "", "requests/s", "database CPU, µs each", "CPU µs each, service + callers + proxy"]
    head += ["÷ one statement each", "÷ group commit"]
    rows = (list(cells(load, case, side)) for load, case in result["loads"].items() for side in case["sides"])
    yield table(head, rows)


def service_section(result: Result, after_headline: Iterable[str]) -> Iterator[str]:
    yield "## The capacity service"
    yield INTRODUCTION.format(**result["plan"], region=POOLS_PER_REGION, batch=BATCH, cores=result["machine"]["cores"])
    yield from headline(result)
    yield from after_headline
    missing = [side.title for name, side in SIDES.items() if name not in result["plan"]["sides"]]
    if missing:
        yield f"This run did not measure: {'; '.join(missing)}."
    yield GROUP_COMMIT
    yield DETAILS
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
        sides = case["sides"].values()
        yield title
        yield " / ".join(settings_of(side["settings"]) for side in sides if side["settings"])
        yield f"{middle(case, 'sql', 'idle_percent'):.0f}"
        yield " / ".join(f"{middle(case, side, 'at_owner'):.0%}" for side in ("three", "three-hinted"))
        yield " / ".join(f"{sum(each['retries'] for each in side['rounds']):,}" for side in sides)

    head = ["load", "settings, by peer", "% of a core that idle nodes used in the first peer's rounds"]
    head += ["reservations sent to the owner, without / with the hint", "repeated requests, by side"]
    yield table(head, (list(cells(*case)) for case in cases(result)), figures=False)
