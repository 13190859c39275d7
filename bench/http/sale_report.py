"""The figures, the verdict and the picture of ``sale``, from its raw series.

A request or a probe belongs to the phase in which it ended. The requests that outlast the load count for the last one.
"""

from collections import Counter
from pathlib import Path
from typing import Any

import matplotlib
import numpy as np
from matplotlib.figure import Figure
from matplotlib.ticker import FuncFormatter

from bench.http.sale_load import KINDS, STATUS_NAMES

Results = dict[str, Any]

SHARE_OF_PEAK = 0.7
OVERLOADS = {"1.5 x peak": 1.5, "3 x peak": 3.0}
"""The phases of overload, each with its multiple of the peak rate."""
LOADED = ("peak", "load", "deploy", *OVERLOADS, "crash", "fail-over")
DEADLINE_S = 5.0
NORMAL_S = 1.0
"""After an overload, the service is back to normal when no request fails or takes longer than this."""
WITHOUT_FAILURES = ("peak", "load")
"""The deploy is left out, because two nodes need not carry 70 % of the peak of three."""
FRESH_S = 1.0
POINTS = 120
"""Of each line in each panel."""
BLUE, ORANGE, RED, GREY = "#0b6bcb", "#e08600", "#c62828", "#8b929a"


def _arrays(results: Results, series: str) -> dict[str, np.ndarray]:
    return {name: np.array(column) for name, column in results[series].items()}


def _spans(results: Results) -> dict[str, tuple[float, float]]:
    """The phases with load, without gaps between them."""
    phases = [phase for phase in results["phases"] if phase["name"] in LOADED]
    ends_s = [phase["began_s"] for phase in phases[1:]] + [np.inf]
    return {phase["name"]: (phase["began_s"], end_s) for phase, end_s in zip(phases, ends_s, strict=False)}


def _within(times_s: np.ndarray, span: tuple[float, float]) -> np.ndarray:
    return (span[0] <= times_s) & (times_s < span[1])


def _is_failed(requests: dict[str, np.ndarray]) -> np.ndarray:
    """A 409 is the right answer of a pool that is sold out."""
    return ~np.isin(requests["status"], (200, 409))


def _failures(requests: dict[str, np.ndarray], span: tuple[float, float]) -> str:
    statuses = requests["status"][_is_failed(requests) & _within(requests["ended_s"], span)]
    counts = sorted(Counter(map(int, statuses)).items())
    return ", ".join(f"{STATUS_NAMES.get(status, status)}: {times:,}" for status, times in counts)


def _reach_s(results: Results) -> np.ndarray:
    """How long each probe took to reach every view: from its answer, or from a take-over that it had to wait for."""
    probes = _arrays(results, "probes")
    taken_s = np.array([results["taken_over_s"].get(str(int(shard)), np.inf) for shard in probes["shard"]])
    has_waited = (probes["sent_s"] < taken_s) & (taken_s < probes["shown_s"])
    return probes["shown_s"] - np.where(has_waited, taken_s, probes["acknowledged_s"])


def _percentiles_ms(values_s: np.ndarray) -> str:
    if not len(values_s):
        return "-"
    return " / ".join(f"{value * 1000:,.0f}" for value in np.percentile(values_s, (50, 99, 100)))


def problems_of(results: Results) -> list[str]:
    """Why the run has failed; empty if it has not. Times are targets, and fail nothing."""
    problems = list(results["problems"])
    requests = _arrays(results, "requests")
    for name, span in _spans(results).items():
        failures = _failures(requests, span)
        if failures and name in WITHOUT_FAILURES:
            problems.append(f"Requests failed in the phase {name!r} ({failures}).")
    statuses = Counter(map(int, requests["status"]))
    unexpected = sorted(statuses.keys() - {200, 409, 429, 503, 504, *STATUS_NAMES})
    return problems + [f"{statuses[status]:,} requests were answered with {status}." for status in unexpected]


def summary(results: Results) -> str:
    """The figures, as Markdown."""
    rates = ", ".join(f"{name} {rate:,.0f} requests/s" for name, rate in results["rates"].items())
    durations = ", ".join(f"{each['name']} {each['ended_s'] - each['began_s']:,.0f} s" for each in results["phases"])
    lines = [
        f"{results['plan']['pools']:,} pools; {rates}.",
        f"{results['events']:,} events; {results['hot_reservations']:,} reservations in the hot pool; "
        f"{results['unknown_outcomes']:,} writes with an unknown outcome.",
        f"Phases: {durations}.",
        *(
            f"The generator used {each['generator_cpu_s'] / (each['ended_s'] - each['began_s']):.0%} of a core."
            for each in results["phases"]
            if each["name"] == "load"
        ),
        "",
        "Times are the median, the 99th percentile and the maximum, in ms.",
        "",
        *_phase_table(results),
        "",
        *_overload_table(results),
        "",
        *_recovery(results),
        "",
        "| cold start | all nodes ready | all pools activated | of that, joining | ratio |",
        "| --- | --- | --- | --- | --- |",
    ]
    for name, figures in results["cold_starts"].items():
        cells = [f"{figures[key]:.1f} s" if key in figures else "-" for key in ("ready_s", "activated_s", "joined_s")]
        ratio = f"{figures['ready_s'] / figures['activated_s']:.2f}" if "activated_s" in figures else "-"
        lines.append(f"| {' | '.join([name, *cells, ratio])} |")
    return "\n".join(lines) + "\n"


def _phase_table(results: Results) -> list[str]:
    requests, ages, probes, lateness = (_arrays(results, name) for name in ("requests", "ages", "probes", "lateness"))
    latencies_s = requests["ended_s"] - requests["due_s"]
    reach_s = _reach_s(results)
    titles = ["phase", "requests", "sold out", "failed", "hot pool", "bookings", "availability"]
    titles += ["a write reaches every view", "reported age", "generator late"]
    rows = [titles, ["---"] * len(titles)]
    for name, span in _spans(results).items():
        ended = _within(requests["ended_s"], span)
        sold_out = ended & (requests["status"] == 409)
        row = [name, f"{ended.sum():,}", f"{sold_out.sum():,}", _failures(requests, span) or "0"]
        kinds = [requests["kind"] == KINDS.index(kind) for kind in ("hot", "booking", "read")]
        row += [_percentiles_ms(latencies_s[ended & is_kind]) for is_kind in kinds]
        row.append(_percentiles_ms(reach_s[_within(probes["shown_s"], span)]))
        row.append(_percentiles_ms(ages["age_s"][_within(ages["at_s"], span)]))
        row.append(_percentiles_ms(lateness["late_s"][_within(lateness["at_s"], span)]))
        rows.append(row)
    return [f"| {' | '.join(row)} |" for row in rows]


def _overload_table(results: Results) -> list[str]:
    """Here a request belongs to the overload if it was due in it. Goodput counts answers within the deadline."""
    requests = _arrays(results, "requests")
    latencies_s = requests["ended_s"] - requests["due_s"]
    is_failed = _is_failed(requests)
    is_unanswered = np.isin(requests["status"], list(STATUS_NAMES)) | (latencies_s > DEADLINE_S)
    titles = ["overload", "goodput in the first half", "in the second half", "a refusal takes"]
    titles += ["no answer by the deadline", "back to normal after"]
    rows = [titles, ["---"] * len(titles)]
    for name, (began_s, phase_ended_s) in _spans(results).items():
        if name not in OVERLOADS:
            continue
        peak = results["rates"]["load"] / SHARE_OF_PEAK
        half_s = results["plan"]["overload_s"] / 2
        ended_s = began_s + 2 * half_s
        row = [name]
        for start_s in (began_s, began_s + half_s):
            good = ~is_failed & ~is_unanswered & _within(requests["ended_s"], (start_s, start_s + half_s))
            row.append(f"{good.sum() / half_s / peak:.0%}")
        during = _within(requests["due_s"], (began_s, ended_s))
        row.append(_percentiles_ms(latencies_s[during & (requests["status"] == 429)]))
        row.append(f"{(during & is_unanswered).sum() / max(during.sum(), 1):.1%}")
        # A request of the phase's last second may be slow because of the next phase.
        afterwards = _within(requests["due_s"], (ended_s, phase_ended_s - NORMAL_S))
        abnormal = afterwards & (is_failed | (latencies_s > NORMAL_S))
        row.append(f"{np.max(requests['due_s'][abnormal], initial=ended_s) - ended_s:.1f} s")
        rows.append(row)
    return [f"| {' | '.join(row)} |" for row in rows]


def _recovery(results: Results) -> list[str]:
    marks = results["marks"]
    spans = _spans(results)
    requests = _arrays(results, "requests")
    ages = _arrays(results, "ages")
    lines = []
    if "take-over" in marks:
        lines.append(f"The take-over ended {marks['take-over'] - marks['kill -9']:.1f} s after the kill.")
    for mark, phase in (("take-over", "crash"), ("promotion", "fail-over")):
        if mark not in marks:
            continue
        span = (marks[mark], spans[phase][1])
        failed_s = requests["ended_s"][_is_failed(requests) & _within(requests["ended_s"], span)]
        stale_s = ages["at_s"][(ages["age_s"] > FRESH_S) & _within(ages["at_s"], span)]
        for what, times_s in (("failed request", failed_s), (f"reported age above {FRESH_S:g} s", stale_s)):
            if len(times_s):
                lines.append(f"The last {what} came {times_s.max() - marks[mark]:.1f} s after the {mark}.")
            else:
                lines.append(f"No {what} came after the {mark}.")
    return lines


def _line(panel: Any, times_s: np.ndarray, values_s: np.ndarray, edges_s: np.ndarray, part: int, **style: Any) -> None:
    """Plot a percentile of each interval. An interval without values leaves a gap, and extremes lie at the edge."""
    bins = np.digitize(times_s, edges_s)
    points = []
    for number in range(1, len(edges_s)):
        values = values_s[bins == number]
        points.append(np.clip(np.percentile(values, part), 0.001, 90) if len(values) else np.nan)
    panel.plot((edges_s[:-1] + edges_s[1:]) / 2, points, linewidth=1.2, **style)


def draw(results: Results, file: Path) -> None:
    """Plot latency and the views' age. The short phases after the load get a wider time scale."""
    phases = {phase["name"]: phase for phase in results["phases"] if phase["name"] in LOADED}
    zero_s = phases["load"]["began_s"]
    columns = [(zero_s, phases["load"]["ended_s"]), (phases["deploy"]["began_s"], list(phases.values())[-1]["ended_s"])]
    requests, ages, probes = (_arrays(results, name) for name in ("requests", "ages", "probes"))
    latencies_s = requests["ended_s"] - requests["due_s"]
    is_write = requests["kind"] != KINDS.index("read")
    reach_s = _reach_s(results)

    figure: Any = Figure(figsize=(10, 5), layout="constrained", facecolor="white")
    panels = figure.subplots(2, 2, sharex="col", sharey="row", width_ratios=(1, 2))
    for (upper, lower), span in zip(panels.T, columns, strict=True):
        edges_s = np.linspace(*span, min(POINTS, max(2, int(span[1] - span[0]))) + 1) - zero_s
        due_s = requests["due_s"] - zero_s
        _line(upper, due_s[is_write], latencies_s[is_write], edges_s, 99, color=BLUE, label="writes, p99")
        _line(upper, due_s[is_write], latencies_s[is_write], edges_s, 50, color=GREY, label="writes, median")
        _line(upper, due_s[~is_write], latencies_s[~is_write], edges_s, 99, color=ORANGE, label="availability, p99")
        failed = _is_failed(requests)
        style = {"color": RED, "linestyle": "", "marker": "x", "markersize": 4, "label": "failed requests"}
        _line(upper, due_s[failed], latencies_s[failed], edges_s, 100, **style)
        _line(lower, ages["at_s"] - zero_s, ages["age_s"], edges_s, 100, color=ORANGE, label="reported age,\nmaximum")
        label = "until a write is in\nevery view, maximum"
        _line(lower, probes["shown_s"] - zero_s, reach_s, edges_s, 100, color=BLUE, label=label)
        lower.set_xlim(edges_s[0], edges_s[-1])
        lower.set_xlabel("seconds of load")
    for panel in panels.flat:
        panel.set_yscale("log")
        panel.set_ylim(0.0008, 100)
        panel.minorticks_off()
        panel.yaxis.set_major_formatter(FuncFormatter(lambda value, _: f"{value:g} s"))
        panel.spines[["top", "right"]].set_visible(False)
        panel.grid(axis="y", color="#e6e8eb")
    for (left, right), title in zip(panels, ("latency", "age of the views"), strict=True):
        left.set_ylabel(title)
        right.legend(frameon=False, fontsize=8, loc="upper left", bbox_to_anchor=(1, 1))
    titles = {"load": "steady load", "deploy": "rolling deploy", "crash": "kill -9"}
    for name in [name for name in phases if name != "peak"]:
        began_s = phases[name]["began_s"] - zero_s
        upper, lower = panels[:, int(name != "load")]
        upper.text(began_s, 1.02, titles.get(name, name), transform=upper.get_xaxis_transform(), fontsize=9)
        for panel in (upper, lower):
            panel.axvline(began_s, color=GREY, linewidth=0.8, linestyle=":")
    title = f"Three nodes, {results['plan']['pools']:,} pools, {results['rates']['load']:,.0f} requests a second"
    figure.suptitle(title, fontsize=11)
    with matplotlib.rc_context({"svg.hashsalt": "actorkit", "svg.fonttype": "none"}):
        figure.savefig(file, metadata={"Date": None})
