"""Prints the skipped tests and the totals of JUnit reports. Exits with status 1 if a test failed or was left out.

A test may skip itself if the platform cannot run it ("platform: ...") or if the journal under test does not promise the
behaviour ("not durable"). Any other reason, such as a missing server or browser, fails the build.
"""

from __future__ import annotations

import sys
from pathlib import Path
from xml.etree import ElementTree

ALLOWED_SKIPS = ("platform: ", "not durable")


def main(reports: list[Path]) -> int:
    passed = failed = skipped = left_out = 0
    for report in reports:
        if not report.exists():
            print(f"failed: pytest wrote no {report.name}")
            failed += 1
            continue
        for case in ElementTree.parse(report).iter("testcase"):
            name = f"{case.get('classname')}::{case.get('name')}"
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
    sys.exit(main([Path(argument) for argument in sys.argv[1:]]))
