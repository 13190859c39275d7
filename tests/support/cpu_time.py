"""A pytest plugin that points out the tests of ``.ci/run`` that take more than a few seconds of CPU time.

It fails no test, because a busy or slow machine can double the time. ``.ci/totals.py`` repeats the list.
"""

from contextlib import suppress

import psutil
import pytest

from tests.support.selection import RELEASE_CHECK

CPU_MAX_S = 7
PROPERTY = "cpu_over_limit"


def cpu_so_far_s():
    """The CPU time of this process and its descendants, including those that have ended."""
    this = psutil.Process()
    total_s = 0.0
    for process in (this, *this.children(recursive=True)):
        with suppress(psutil.NoSuchProcess, psutil.AccessDenied):
            times = process.cpu_times()
            total_s += times.user + times.system + times.children_user + times.children_system
    return total_s


def limit_of(item):
    """The CPU time that a test may take, or None if ``.ci/run`` does not run it."""
    if any(mark.name in (*RELEASE_CHECK, "long") for mark in item.iter_markers()):
        return None
    if mark := item.get_closest_marker("cpu_max_s"):
        return mark.args[0]
    return CPU_MAX_S


class CpuTime:
    def __init__(self):
        self._before_s = 0.0
        self._over_limit = []

    def pytest_collection_finish(self):
        self._before_s = cpu_so_far_s()

    @pytest.hookimpl(tryfirst=True)  # before the report copies the properties
    def pytest_runtest_makereport(self, item, call):
        if call.when != "teardown":
            return
        now_s = cpu_so_far_s()
        used_s = now_s - self._before_s
        self._before_s = now_s
        limit_s = limit_of(item)
        if limit_s is not None and used_s > limit_s:
            item.user_properties.append((PROPERTY, f"{used_s:.1f} s of CPU time, over {limit_s} s"))

    def pytest_runtest_logreport(self, report):
        """With xdist, this runs in the process that prints the summary, and the hook above in a worker."""
        if excess := dict(report.user_properties).get(PROPERTY):
            self._over_limit.append(f"{report.nodeid}: {excess}")

    def pytest_terminal_summary(self, terminalreporter):
        if not self._over_limit:
            return
        terminalreporter.section("tests that are too heavy for each change")
        for line in sorted(self._over_limit):
            terminalreporter.line(line)
        terminalreporter.line("Make each test lighter, or mark it `heavy`. docs/contributing/tests.md has the rules.")
