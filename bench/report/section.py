"""Renders a result file of ``python -m bench.report`` for ``README.md`` beside this file. It does not need Ray."""

from pathlib import Path
from typing import Any

from bench.report.plots import draw
from bench.report.points import Point, measured, median


def section(results: dict[str, Any], folder: Path) -> str:
    """Draws ``report-figure-3.svg`` and ``report-figure-4.svg`` into the page's folder, and returns Markdown."""
    folder.mkdir(parents=True, exist_ok=True)

    def figure(number: int, name: str, x_label: str) -> str:
        title = f"{name.capitalize()}, {results['sizes'][f'{name}_events']:,} events"
        file = f"report-figure-{number}.svg"
        draw(results[name], title, x_label, folder / file)
        return f"![Figure {number}. {title}: total time against the {x_label}]({file})"

    parts = [
        figure(3, "bank", "snapshot interval (events)"),
        figure(4, "shipping", "number of actors"),
        _outcome(results),
        _interpreters(results["versions"]),
    ]
    return "\n\n".join(parts)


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


def _interpreters(versions: dict[str, str]) -> str:
    ray_python = versions.get("Ray's Python")
    if ray_python is None:
        return f"For these figures, all programs ran on Python {versions['Python']}, with actorkit's own base classes."
    return f"For these figures, actorkit and plain Python ran on Python {versions['Python']}, and Ray on {ray_python}."


def _ratio(point: Point, name: str, other: str) -> float:
    return median(point, name) / median(point, other)


def _span(points: list[Point], other: str) -> str:
    ratios = [_ratio(point, "actorkit", other) for point in points]
    return " to ".join(dict.fromkeys(map(_number, (min(ratios), max(ratios)))))


def _number(value: float) -> str:
    return f"{value:,.{3 if value < 1 else 2 if value < 10 else 1}f}"
