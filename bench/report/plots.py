"""Draws a figure: our total times, and the shapes of our curves beside the published ones."""

from __future__ import annotations

from pathlib import Path
from typing import Any, Final

import matplotlib as mpl
from matplotlib.figure import Figure
from matplotlib.ticker import LogLocator, NullFormatter, StrMethodFormatter

from bench.report.points import NAMES, Point, label, measured, median

_STYLES: Final[dict[str, dict[str, Any]]] = {
    "actorkit": {"color": "#0072b2", "marker": "o"},
    "ray": {"color": "#d55e00", "marker": "s"},
    "ray_batched": {"color": "#e69f00", "marker": "D"},
    "python": {"color": "#009e73", "marker": "^"},
}


def draw(points: list[Point], title: str, x_label: str, path: Path) -> None:
    """Saves the figure in the format that the suffix of ``path`` names."""
    figure = Figure(figsize=(9.5, 4.2), layout="constrained")
    absolute, relative = figure.subplots(1, 2)
    places = range(len(points))
    for name in measured(points):
        totals = [median(point, name) for point in points]
        absolute.plot(places, totals, label=NAMES[name], **_STYLES[name])
        relative.plot(places, [total / totals[0] for total in totals], **_STYLES[name])
    for name in ("ray", "python"):
        totals = [point["published_s"][name] for point in points]
        shape = [total / totals[0] for total in totals]
        relative.plot(places, shape, label=f"{NAMES[name]}, published", linestyle="--", mfc="white", **_STYLES[name])

    absolute.set(title="Total time", ylabel="seconds (logarithmic)")
    relative.set(title="Shape of each curve", ylabel="ratio to the curve's first point")
    absolute.set_yscale("log")
    absolute.yaxis.set_major_locator(LogLocator(subs=(1, 2, 5)))
    absolute.yaxis.set_major_formatter(StrMethodFormatter("{x:g}"))
    absolute.yaxis.set_minor_formatter(NullFormatter())
    relative.set_ylim(bottom=0)
    for axes in (absolute, relative):
        axes.set_xticks(places, [label(point) for point in points])
        axes.set_xlabel(x_label)
        axes.grid(alpha=0.3)
        axes.spines[["top", "right"]].set_visible(False)
    figure.suptitle(title)
    figure.legend(loc="outside lower center", ncols=6, frameon=False, fontsize="small")
    # Equal results give an equal file.
    with mpl.rc_context({"svg.hashsalt": "report", "svg.fonttype": "none"}):
        figure.savefig(path, metadata={"Date": None})
