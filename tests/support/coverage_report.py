"""Prints line and branch coverage per package, from the report that ``coverage json`` writes."""

import json
import sys
from collections import Counter, defaultdict
from pathlib import Path

_COUNTS = ("covered_lines", "num_statements", "covered_branches", "num_branches")


def _share(covered: int, total: int) -> str:
    percent = f"{covered / total:.1%}" if total else "-"
    return f"{f'{covered}/{total}':>14}{percent:>8}"


def main(report: Path) -> None:
    packages: defaultdict[str, Counter[str]] = defaultdict(Counter)
    for file, measured in json.loads(report.read_text())["files"].items():
        package = ".".join(Path(file).parent.parts[:2])
        packages[package].update({name: measured["summary"][name] for name in _COUNTS})
    print(f"{'package':<24}{'lines':>22}{'branches':>22}")
    for package, counts in [*sorted(packages.items()), ("total", sum(packages.values(), Counter()))]:
        lines = _share(counts["covered_lines"], counts["num_statements"])
        branches = _share(counts["covered_branches"], counts["num_branches"])
        print(f"{package:<24}{lines}{branches}")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
