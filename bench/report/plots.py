"""Draws a figure: our total times, and the shapes of our curves beside the published ones."""

# Matplotlib leaves its keyword arguments untyped.
# pyright: reportUnknownMemberType=false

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
    """Saves the figure in the format that the suffix of ``path`` names. Timed checks get a panel of their own."""
    panels = {"total_s": "Total time"}
    if median(points[0], "python", "checks_s"):
        panels["checks_s"] = "Time in recovery checks"
    figure = Figure(figsize=(10.5, 4.2), layout="constrained")
    *absolute, relative = figure.subplots(1, len(panels) + 1)
    for axes, (quantity, heading) in zip(absolute, panels.items(), strict=True):
        axes.set(title=heading, ylabel="seconds")
        for name in measured(points):
            axes.plot([median(point, name, quantity) for point in points], **_STYLES[name])

    relative.set(title="Shape of the total time", ylabel="ratio to the curve's first point")
    for name in measured(points):
        relative.plot(_shape([median(point, name) for point in points]), label=NAMES[name], **_STYLES[name])
    for name in ("ray", "python"):
        shape = _shape([point["published_s"][name] for point in points])
        relative.plot(shape, label=f"{NAMES[name]}, published", linestyle="--", mfc="white", **_STYLES[name])

    for axes in (*absolute, relative):
        axes.set_yscale("log")
        axes.yaxis.set_major_locator(LogLocator(subs=(1, 2, 3, 5, 7) if axes is relative else (1, 2, 5)))
        axes.yaxis.set_major_formatter(StrMethodFormatter("{x:g}"))
        axes.yaxis.set_minor_formatter(NullFormatter())
        axes.set_xticks(range(len(points)), [label(point) for point in points])
        axes.tick_params(labelsize=8)
        axes.set_xlabel(x_label)
        axes.grid(alpha=0.3)
        axes.spines[["top", "right"]].set_visible(False)
    figure.suptitle(f"{title} (logarithmic vertical axes)")
    figure.legend(loc="outside lower center", ncols=6, frameon=False, fontsize="small")
    # Equal results give an equal file.
    with mpl.rc_context({"svg.hashsalt": "report", "svg.fonttype": "none"}):
        figure.savefig(path, metadata={"Date": None})


def _shape(totals: list[float]) -> list[float]:
    return [total / totals[0] for total in totals]
