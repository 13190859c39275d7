"""Prints where CI's time went, and the totals of its tests. Exits with status 1 if a test failed or was left out.

Usage: ``totals.py STAGES REPORT...``. Each line of STAGES has the second at which a stage began, and its name. The last
line ends the last stage. Each REPORT is the JUnit file of one run of pytest.

A test may skip itself if the platform cannot run it ("platform: ...") or if the journal under test does not promise the
behaviour ("not durable"). Any other reason, such as a missing server or browser, fails the build.
"""

import sys
from collections import Counter
from itertools import pairwise, takewhile
from pathlib import Path
from xml.etree import ElementTree

ALLOWED_SKIPS = ("platform: ", "not durable")
SLOWEST_FILES = 25


def print_seconds(title: str, rows: list[tuple[str, float]]) -> None:
    print(f"\n{title}")
    for name, seconds in rows:
        print(f"{seconds:7.0f} s  {name}")


def print_stages(stages: Path) -> None:
    starts = [line.split(" ", 1) for line in stages.read_text().splitlines()]
    rows = [(name, float(end) - float(start)) for (start, name), (end, _) in pairwise(starts)]
    print_seconds("Stages", [*rows, ("in all", float(starts[-1][0]))])


def print_test_times(reports: dict[str, ElementTree.ElementTree]) -> None:
    runs = []
    folders: Counter[str] = Counter()
    files: Counter[str] = Counter()
    for run, report in reports.items():
        suite = next(report.iter("testsuite"))
        runs.append((f"{run} ({suite.get('tests')} tests)", float(suite.get("time", 0))))
        for case in report.iter("testcase"):
            # The class name is the dotted path of the file, and then the test's class if it has one.
            path = list(takewhile(str.islower, case.get("classname", "").split(".")))
            seconds = float(case.get("time", 0))
            folders["/".join(path[:2])] += seconds
            files[f"{'/'.join(path)}.py ({run})"] += seconds
    print_seconds("Runs of pytest", runs)
    print_seconds("Folders, summed over all runs and their workers", folders.most_common())
    print_seconds("The slowest files", files.most_common(SLOWEST_FILES))
    print()


def name_of(case: ElementTree.Element) -> str:
    return f"{case.get('classname')}::{case.get('name')}"


def main(stages: Path, paths: list[Path]) -> int:
    reports = {path.stem: ElementTree.parse(path) for path in paths if path.exists()}
    print_stages(stages)
    print_test_times(reports)
    passed = failed = skipped = left_out = 0
    for path in paths:
        if path.stem not in reports:
            print(f"failed: pytest wrote no {path.name}")
            failed += 1
            continue
        for case in reports[path.stem].iter("testcase"):
            name = name_of(case)
            if case.find("failure") is not None or case.find("error") is not None:
                print(f"failed: {name}")
                failed += 1
            elif (skip := case.find("skipped")) is not None:
                reason = skip.get("message") or "no reason given"
                allowed = reason.startswith(ALLOWED_SKIPS)
                print(f"{'skipped' if allowed else 'left out'}: {name}: {reason}")
                skipped += 1
                left_out += not allowed
            else:
                passed += 1
    if left_out:
        print(f"Tests left out: {left_out}. Install what they need.")
    print(f"{passed} passed, {failed} failed, {skipped} skipped")
    return 1 if failed or left_out else 0


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]), [Path(argument) for argument in sys.argv[2:]]))
