"""Turns the results into Markdown tables. Every figure comes from the results, and no cell assumes an outcome."""

from collections.abc import Iterable
from statistics import median
from typing import Any

from bench.compare.peers import BY_NAME, PEERS
from bench.compare.service.loads import ARRIVALS_PER_S, LOADS, STANDBY_LOADS
from bench.compare.service.sides import SIDES
from bench.compare.transfers import WAYS

Result = dict[str, Any]
Results = dict[str, Result]
"""By part of ``make compare``."""

BASKETS = {
    "month": "a stay in one of 99 hotels, in slots",
    "halls": "a ticket and a seat in one of 6 halls, in slots",
    "sold-out": "the same in a sold-out hall",
    "pools": "a ticket and a seat as two pools, in one hall",
}
DATABASES = {"local": "", "standby-2ms": ", with a standby"}
COMMAND_LOADS = {
    "many_keyed": "1,000 entities",
    "one_keyed": "one entity",
    "callers_64": "64 callers",
    "callers_1": "one caller",
}
LATENCIES = {"median_ms": "median", "p99_ms": "99th percentile"}
NOT_MEASURED = "not measured"
ROUTINGS = {"any": "requests to any node", "owner": "requests to the owner", "separate": "separate nodes"}
TRANSFER_LOADS = {"uniform": "uniform accounts", "fee": "with a fee to one account"}


def number(value: float) -> str:
    """Three significant digits below 100, and whole numbers above."""
    if value >= 99.95:
        return f"{value:,.0f}"
    if value >= 1:
        return f"{value:#.3g}"
    return f"{value:.2f}"


def ratio(dividends: list[float], divisors: list[float]) -> str:
    """The median of the rounds' ratios, and their range. The median is bold if it is below one."""
    ratios = [dividend / divisor for dividend, divisor in zip(dividends, divisors, strict=True)]
    text = number(median(ratios))
    if median(ratios) < 1:
        text = f"**{text}**"
    return f"{text} ({number(min(ratios))} to {number(max(ratios))})"


def _table(head: list[str], rows: Iterable[list[str]]) -> str:
    rule = ["---"] + ["---:"] * (len(head) - 1)
    return "\n".join(f"| {' | '.join(row)} |" for row in (head, rule, *rows))


def _rounds(side: Result, name: str = "per_second") -> list[float]:
    return [each[name] for each in side["rounds"]]


def _figure(side: Result, name: str = "per_second") -> str:
    return number(median(_rounds(side, name)))


def _ratio_of(sides: Result, dividend: str, divisor: str, name: str = "per_second") -> str:
    if dividend not in sides or divisor not in sides:
        return NOT_MEASURED
    return ratio(_rounds(sides[dividend], name), _rounds(sides[divisor], name))


def _cpu(side: Result) -> str:
    service_us = median(_rounds(side, "service_cpu_us"))
    server_us = median(_rounds(side, "server_cpu_us"))
    return f"{service_us:,.0f} + {server_us:,.0f}"


def _service_loads(result: Result) -> dict[str, Result]:
    """The sides under each load."""
    return {load: case["sides"] for load, case in result["loads"].items()}


def _basket_sides(result: Result, database: str, load: str) -> Result:
    sides: Result = result["databases"][database][load]["steady"]["sides"]
    return sides


def service(result: Result) -> str:
    """The capacity service, with a standby or without."""
    loads = {load: sides for load, sides in _service_loads(result).items() if load not in ARRIVALS_PER_S}
    rows = []
    for side in loads["many"]:
        rates = [_figure(sides[side]) for sides in loads.values()]
        rows.append([SIDES[side].title, *rates, _cpu(loads["many"][side])])
    for peer, title in (("sql", "one statement each"), ("grouped", "group commit")):
        ratios = [_ratio_of(sides, "one", peer) for sides in loads.values()]
        rows.append([f"one node ÷ {title}", *ratios, ""])
    titles = LOADS | STANDBY_LOADS
    return _table(["requests/s", *(titles[load] for load in loads), "CPU µs, service + database"], rows)


def standby(result: Result) -> str:
    """The latency under random arrivals, and the rates under the other loads."""
    sides = _service_loads(result)["arrivals"]
    rows = [[SIDES[side].title, *(_figure(sides[side], name) for name in LATENCIES)] for side in sides]
    ratios = [_ratio_of(sides, "sql", "one", name) for name in LATENCIES]
    rows.append(["one statement each ÷ one node", *ratios])
    head = [f"latency at {STANDBY_LOADS['arrivals']}, ms", *LATENCIES.values()]
    return f"{_table(head, rows)}\n\n{service(result)}"


def baskets(result: Result) -> str:
    rows = []
    for database, loads in result["databases"].items():
        for load in loads:
            sides = _basket_sides(result, database, load)
            gain = ratio(_rounds(sides["one"]), _rounds(sides["sql"]))
            rows.append([BASKETS[load] + DATABASES[database], _figure(sides["sql"]), _figure(sides["one"]), gain])
    return _table(["baskets/s", "one SQL function", "actorkit, one node", "actorkit ÷ SQL"], rows)


def scale(result: Result) -> str:
    """Virtual cores have colder caches than real ones, so the table has only multiples and no rates."""
    rows = []
    for cluster in result["clusters"]:
        sides = cluster["sides"]
        alone = [together / cluster["nodes"] for together in _rounds(sides["one"])]
        gains = [ratio(_rounds(sides[side]), alone) for side in ROUTINGS]
        rows.append([f"{cluster['nodes']} nodes ÷ one node", *gains])
        if "hot-owner" in sides:
            gain = ratio(_rounds(sides["hot-owner"]), _rounds(sides["hot-any"]))
            rows.append([f"one hot pool on {cluster['nodes']} nodes ÷ requests to any node", "", gain, ""])
    return _table(["reservations/s", *ROUTINGS.values()], rows)


def commands(ours: Result, pekko: Result, sql: Result) -> str:
    def rates(result: Result, side: str) -> list[str]:
        return [number(median(result["peak"][load][side])) for load in COMMAND_LOADS]

    rows = [["actorkit", *rates(ours, "own")]]
    for name, result in (("pekko", pekko), ("one-statement", sql)):
        title = BY_NAME[name].title
        loads = [result["peak"][load] for load in COMMAND_LOADS]
        rows.append([title, *rates(result, "own")])
        if "fastest" in result:
            rows.append([f"{title}'s faster setup", *(f"`{result['fastest'][load]}`" for load in COMMAND_LOADS)])
        rows.append([f"actorkit ÷ {title}", *(ratio(sides["baseline"], sides["own"]) for sides in loads)])
    return _table(["commands/s", *COMMAND_LOADS.values()], rows)


def workflows(dbos: Result) -> str:
    sides = dbos["peak"]["many"]
    rates = [number(median(sides[side])) for side in ("own", "baseline")]
    row = ["workflows/s", *rates, ratio(sides["baseline"], sides["own"])]
    return _table(["", "DBOS", "actorkit", "actorkit ÷ DBOS"], [row])


def transfers(result: Result) -> str:
    loads = [result["loads"][load] for load in TRANSFER_LOADS]
    rows = [[way.title, *(_figure(ways[way.name]) for ways in loads)] for way in WAYS]
    ratios = [ratio(_rounds(ways["transactions"]), _rounds(ways["row-locks"])) for ways in loads]
    rows.append(["transactions ÷ SQL", *ratios])
    return _table(["transfers/s", *TRANSFER_LOADS.values()], rows)


def recovery(*results: Result) -> str:
    """Takes the results of all ``PEERS``, in their order."""
    cells = []
    for result in results:
        times_s = [outage["resumed_s"] for outage in result["outages"]]
        if None in times_s:
            cells.append("did not resume")
        else:
            cells.append(number(median(times_s)))
    return _table(["", *(peer.title for peer in PEERS)], [["serves again after, s", *cells]])


def readme(without_standby: Result, with_standby: Result, orders: Result) -> str:
    """Every side has its default settings. Latency comes first, because few services run at their peak rate."""
    columns = "sql", "grouped", "one"

    def row(title: str, sides: Result, name: str = "per_second") -> list[str]:
        figures = {side: _figure(result, name) for side, result in sides.items()}
        return [title, *(figures.get(side, NOT_MEASURED) for side in columns)]

    alone = _service_loads(without_standby)
    replicated = _service_loads(with_standby)
    moderate = f"{ARRIVALS_PER_S['arrivals']} reservations/s"
    rows = [
        row(f"median latency at {moderate}, with a standby, ms", replicated["arrivals"], "median_ms"),
        row("its 99th percentile, ms", replicated["arrivals"], "p99_ms"),
        row("reservations/s in one pool, with a standby", replicated["hot"]),
        row("reservations/s in one pool", alone["hot"]),
        row(f"reservations/s in {without_standby['plan']['pools']:,} pools", alone["many"]),
        row("requests/s, with nine reads for each reservation", alone["reads"]),
        row("orders/s of a ticket and a seat, in slots", _basket_sides(orders, "local", "halls")),
        row("the same, with a standby", _basket_sides(orders, "standby-2ms", "halls")),
    ]
    return _table(["", *(SIDES[side].title for side in columns)], rows)
