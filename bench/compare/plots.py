"""Draws the plots of the comparison, with one row per peer."""

from __future__ import annotations

from pathlib import Path
from statistics import median

import matplotlib
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import FuncFormatter, NullFormatter

from bench.compare.figures import LOADS, Result, latency_ms, median_resumed_s, number
from bench.compare.peers import Peer

Rows = list[tuple[Peer, Result]]
OURS, THEIRS = "#0b6bcb", "#8b929a"


def _panels(rows: Rows, titles: list[str]) -> tuple[Figure, list[Axes]]:
    lines = 2 if len(titles) == 4 else 1
    figure = Figure(figsize=(9, lines * (1.1 + 0.32 * len(rows))), layout="constrained", facecolor="white")
    panels = list(figure.subplots(lines, len(titles) // lines, sharey=True, squeeze=False).flat)
    for panel, title in zip(panels, titles, strict=True):
        panel.set_title(title, loc="left", fontsize=11)
        panel.set_yticks(range(len(rows)), [peer.title for peer, _ in rows])
        panel.set_ylim(len(rows) - 0.4, -0.6)
        panel.tick_params(axis="y", length=0)
        panel.spines[["top", "right"]].set_visible(False)
        panel.grid(axis="x", color="#e6e8eb")
        panel.set_axisbelow(True)
    return figure, panels


def _colour(peer: Peer) -> str:
    return OURS if peer.is_ours else THEIRS


def _plain_ticks(panel: Axes) -> None:
    panel.xaxis.set_major_formatter(FuncFormatter(lambda value, _: f"{value:,g}"))
    panel.xaxis.set_minor_formatter(NullFormatter())


def _bars(panel: Axes, rows: Rows, values: list[float | None], label: str, absent: str) -> None:
    bars = panel.barh(
        range(len(rows)), [value or 0 for value in values], 0.6, color=[_colour(peer) for peer, _ in rows]
    )
    panel.bar_label(bars, [absent if value is None else number(value) for value in values], padding=3)
    panel.margins(x=0.2)
    panel.set_xlim(left=0)
    panel.locator_params(axis="x", nbins=5)
    panel.set_xlabel(label)
    _plain_ticks(panel)


def _save(figure: Figure, file: Path) -> None:
    with matplotlib.rc_context({"svg.hashsalt": "compare", "svg.fonttype": "none"}):
        figure.savefig(file, metadata={"Date": None})


def throughput(rows: Rows, titles: dict[str, str], unit: str, file: Path) -> None:
    """One panel for each shape of load in ``titles``."""
    figure, panels = _panels(rows, list(titles.values()))
    for panel, shape in zip(panels, titles, strict=True):
        rates = [median(result["peak"][shape]["own"]) if shape in result["peak"] else None for _, result in rows]
        _bars(panel, rows, rates, f"{unit} per second (higher is better)", "not measured")
    _save(figure, file)


def latency(rows: Rows, file: Path) -> None:
    """A line from the median to the 99th percentile, which ends in a cross at the timeout if it falls on a failure."""
    light = f"Light load: {rows[0][1]['plan']['light_rate']:,} per second"
    figure, panels = _panels(rows, [light, "Half of its own capacity", "All of its own capacity"])
    for panel, load in zip(panels, LOADS, strict=True):
        panel.set_xscale("log")
        if panel is not panels[0]:
            panel.sharex(panels[0])
        for row, (peer, result) in enumerate(rows):
            values = [latency_ms(result, load, name) for name in ("p50_ms", "p99_ms")]
            places = [value or result["plan"]["timeout_s"] * 1e3 for value in values]
            panel.plot(places, [row, row], color=_colour(peer), linewidth=2)
            for place, value, marker in zip(places, values, "o|", strict=True):
                panel.plot(place, row, "x" if value is None else marker, color=_colour(peer), markeredgewidth=2)
        _plain_ticks(panel)
    figure.supxlabel("latency in ms, from the median (dot) to the 99th percentile (lower is better)", fontsize=10)
    _save(figure, file)


def recovery(rows: Rows, file: Path) -> None:
    figure, (panel,) = _panels(rows, ["Time until service resumes after kill -9"])
    _bars(panel, rows, [median_resumed_s(result) for _, result in rows], "seconds (lower is better)", "did not resume")
    _save(figure, file)
