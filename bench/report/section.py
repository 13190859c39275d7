"""Renders a result file of ``python -m bench.report`` as a section of the benchmark page. It does not need Ray."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from bench.report.plots import draw
from bench.report.points import NAMES, Point, label, measured, median


def section(results: dict[str, Any], images: Path, link: str = "images") -> str:
    """Draws both figures and returns Markdown that starts with a second-level heading.

    Args:
        results: The parsed result file.
        images: The directory in which to write ``report-figure-3.svg`` and ``report-figure-4.svg``.
        link: The path of that directory, as seen from the page.
    """
    images.mkdir(parents=True, exist_ok=True)
    sizes = results["sizes"]

    def figure(number: int, name: str, x_label: str) -> str:
        title, file = f"{name.capitalize()}, {sizes[f'{name}_events']:,} events", f"report-figure-{number}.svg"
        draw(results[name], title, x_label, images / file)
        return f"![{title}: total time against the {x_label}]({link}/{file})"

    parts = [
        "# Snapshots and actors: actorkit, Ray and plain Python",
        "Yudi Tan, Yichi Zhang and Justin Yang, *Exploring Large-Scale, Distributed Event-Sourced Systems in Ray* "
        "(UC Berkeley, December 2020), timed a bank against its snapshot interval (Figure 3), and a shipping company "
        "against its number of actors (Figure 4). This page repeats both experiments with the rules of `examples/bank` "
        "and `examples/shipping`. Times are in seconds, and lower is better.",
        _outcome(results),
        "## Figure 3: time against snapshot interval",
        figure(3, "bank", "snapshot interval (events)"),
        _totals(results["bank"], "interval"),
        "Short intervals need more snapshots and checks, and long intervals need a longer replay. Of the total "
        "time, the checks took these seconds:",
        _table(results["bank"], "interval", _times(results["bank"], "checks_s")),
        _published(results, "bank", "interval"),
        "## Figure 4: time against the number of actors",
        figure(4, "shipping", "number of actors"),
        _totals(results["shipping"], "actors"),
        _snapshots(results["shipping"]),
        _published(results, "shipping", "actors"),
        "## One request at a time",
        f"Here the bank's caller waits for each reply, so no commits can be combined. The run stores "
        f"{sizes['sequential_events']:,} events.",
        _totals(results["sequential"], "interval"),
        "## How the three are measured",
        _method(results),
        "## Where the setup may differ from the report's",
        _reading(results),
    ]
    return "\n\n".join(parts) + "\n"


def _outcome(results: dict[str, Any]) -> str:
    lines = [f"- **{name} is missing:** {reason}." for name, reason in results["missing"].items()]
    both = results["bank"] + results["shipping"]
    if "ray" in measured(both):
        for name, where in (("bank", "Figure 3"), ("shipping", "Figure 4"), ("sequential", "One request at a time")):
            lines.append(f"- {where}: actorkit takes {_span(results[name], 'ray')} times as long as Ray.")
        lines.append(
            f"- If Ray's caller packs many requests into one call, actorkit takes {_span(both, 'ray_batched')} times "
            "as long as Ray."
        )
    lines.append(f"- In both figures, actorkit takes {_span(both, 'python')} times as long as plain Python.")
    return "\n".join(lines)


def _ratio(point: Point, name: str, other: str) -> float:
    return median(point, name) / median(point, other)


def _span(points: list[Point], other: str) -> str:
    ratios = [_ratio(point, "actorkit", other) for point in points]
    return " to ".join(dict.fromkeys(map(_number, (min(ratios), max(ratios)))))


def _number(value: float) -> str:
    return f"{value:,.{3 if value < 1 else 2 if value < 10 else 1}f}"


def _table(points: list[Point], heading: str, columns: dict[str, Callable[[Point], float]]) -> str:
    rows = [[heading, *columns], ["---:"] * (len(columns) + 1)]
    rows += [[label(point), *(_number(value(point)) for value in columns.values())] for point in points]
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def _times(points: list[Point], quantity: str) -> dict[str, Callable[[Point], float]]:
    return {NAMES[name]: partial(median, name=name, quantity=quantity) for name in measured(points)}


def _totals(points: list[Point], heading: str) -> str:
    columns = _times(points, "total_s")
    if "ray" in measured(points):
        columns["actorkit / Ray"] = partial(_ratio, name="actorkit", other="ray")
    return _table(points, heading, columns)


def _published(results: dict[str, Any], name: str, heading: str) -> str:
    points = results[name]
    columns: dict[str, Callable[[Point], float]] = {
        "published Ray": lambda point: point["published_s"]["ray"],
        "published Python": lambda point: point["published_s"]["python"],
        "published Ray / Python": lambda point: point["published_s"]["ray"] / point["published_s"]["python"],
    }
    for each in measured(points):
        if each != "python":
            columns[f"our {NAMES[each]} / Python"] = partial(_ratio, name=each, other="python")
    return (
        f"The published totals are for {results['published_events'][name]:,} events, with other code on other "
        f"hardware. Compare the ratios to plain Python, not the seconds:\n\n{_table(points, heading, columns)}"
    )


def _snapshots(points: list[Point]) -> str:
    stored, due = (sum(median(point, name, "snapshots") for point in points) for name in ("actorkit", "python"))
    return (
        "actorkit writes snapshots in the background, and drops one that a newer one overtakes. Over these points it "
        f"had stored {stored:,.0f} of {due:,.0f} snapshots when the last reply arrived. The others store every one."
    )


def _method(results: dict[str, Any]) -> str:
    rounds = results["rounds"]
    runs = "a single run, so small differences are noise" if rounds == 1 else f"the median of {rounds} runs"
    versions = ", ".join(f"{name} {version}" for name, version in results["versions"].items())
    return f"""\
- **Caller.** One caller sends the same requests to each implementation. In both figures it sends a wave of requests
  that stores {results["sizes"]["wave_events"]:,} events, and waits for all their replies before the next wave.
- **Durability.** Each implementation stores its events in SQLite, in WAL mode with `synchronous=FULL`. The caller
  accepts no reply before the event is flushed to disk. Each implementation combines the commits of a wave.
- **actorkit** runs the examples' entities on one node, with default settings except for the snapshot interval. Each
  request is a call, and the node groups the commits itself. A check waits until its snapshot is stored, which
  includes the pause that actorkit makes between snapshots. Its writer process starts during the timed run.
- **Ray** has one actor process and one database per entity. Each request is a call, and an actor commits with its last
  request of the wave. Its earlier replies count only once that one has arrived. Requests travel as bytes, task events
  are off, and one long-lived second actor does all checks.
- **Ray, batched** makes one call per actor and wave. That needs a caller that has many requests at hand. actorkit's
  caller does not batch, though a command could take a list too.
- **Plain Python** calls the rules directly, and commits once per wave to one database. It has no mailboxes, deadlines,
  deduplication or protection against a second writer. Ray's actors use this same storage code.
- **Verification.** Every reply, and every final state as recovered from disk, must equal the result of running the
  rules in memory. Otherwise the benchmark fails.
- **Timing.** Starting Ray, its actors and the actorkit node is not timed. All use the garbage collector thresholds of
  `actorkit.run`, and exclude the objects that exist before a run with `gc.freeze()`. Each time is {runs}.
- **Machine.** {results["processors"]} processors; {versions}. Ray can spread its actors over processors, while one
  actorkit node runs its entities on one. The rules need little computation, so the figures show the cost of calls and
  storage, not the gain from parallel work.

To repeat these measurements alone, run `python -m bench.report --output report.json` in an environment with Ray.
`--rounds N` takes the median of several runs."""


def _reading(results: dict[str, Any]) -> str:
    sizes, workload = results["sizes"], results["workload"]
    return f"""\
These programs follow a summary of the report, not its code. The summary gives the published totals, the numbers
of events, the bank's {workload["accounts"]} accounts and random requests, a recovery and comparison after each
snapshot, and shipping's {workload["ports"]} ports, four commands and snapshot interval. It does not say how the caller
waited, or whether events were flushed to disk, so the published totals may measure different work.
These details are ours:

- Only stored events count. Rejected overdrafts and queries are extra requests: the bank gets
  {results["bank"][0]["requests"]:,} requests, and shipping gets {results["shipping"][0]["requests"]:,}.
- A check recovers the bank's state from storage and compares it with the expected state. In actorkit it is a call of
  `state_at`. Besides the check after each snapshot, a last check runs just before the last event. That one replays
  every event since the previous snapshot, or the whole log. It is our explanation for the rising side of the published
  V shape.
- The number of actors is the number of ships. They take turns, and each repeats a valid cycle of departing, arriving,
  loading and unloading. Each has a snapshot every {sizes["shipping_interval"]:,} of its own events, without checks.
- One `status` query after every {workload["events_per_query"]} events stands for the report's three kinds of query."""
