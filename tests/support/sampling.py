"""A pytest plugin that runs as many tests as fit before a deadline. ``make test-long`` uses it, by ``--sample-until``.

The tests run in an order that a seed decides. None starts after the deadline, and one that is still running
``OVERTIME_S`` later is interrupted. The summary counts the tests that did not run, and names the interrupted ones.

pytest-timeout's ``--session-timeout`` does not do this job. It fails the run, waits for a test of any length, and gives
a worker that replaces a crashed one the whole time again.
"""

import re
import shlex
import signal
import time
from collections.abc import Generator
from contextlib import suppress
from itertools import groupby
from random import Random

import psutil
import pytest

OVERTIME_S = 30.0
BATCH_MAX = 10
"""Neighbours in a file stay together to share its fixtures. A whole file, with 500 seeds, could use up the time."""

_TIME_IS_USED = "the time of this sample is used"
_UNFINISHED = "unfinished at the end of the sample's time"
_INTERRUPT_AGAIN_S = 20
_ORPHANS_WAIT_S = 3


def shuffled(items: list[pytest.Item], seed: int) -> list[pytest.Item]:
    batches: list[list[pytest.Item]] = []
    for _, group in groupby(items, key=lambda item: item.path):
        of_file = list(group)
        batches.extend(of_file[start : start + BATCH_MAX] for start in range(0, len(of_file), BATCH_MAX))
    Random(seed).shuffle(batches)
    return [item for batch in batches for item in batch]


def _time_limit_s(item: pytest.Item) -> float:
    if mark := item.get_closest_marker("timeout"):
        return float(mark.args[0])
    return float(item.config.getoption("timeout") or item.config.getini("timeout") or 0)


class Sample:
    """Orders, stops and interrupts the tests. With xdist, this happens in each worker."""

    def __init__(self, until_s: float, seed: int, overtime_s: float = OVERTIME_S) -> None:
        self._until_s = until_s
        self._seed = seed
        self._overtime_s = overtime_s
        self._has_shorter_limit = False
        self._may_interrupt = False
        self._has_interrupted = False
        self._descendants: list[psutil.Process] = []

    @pytest.hookimpl(trylast=True)  # after the selection
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        items[:] = shuffled(items, self._seed)

    @pytest.hookimpl(wrapper=True, tryfirst=True)  # before pytest-timeout reads the marker
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None, object, object]:
        """Shorten the test's time limit, so that ``Hangs`` also ends a test that ignores the interruption."""
        left_s = max(self._until_s - time.time(), 0) + self._overtime_s
        self._has_shorter_limit = left_s < _time_limit_s(item)
        if self._has_shorter_limit:
            item.add_marker(pytest.mark.timeout(left_s), append=False)
        return (yield)

    @pytest.hookimpl(wrapper=True, tryfirst=True)  # after the others have set their handlers
    def pytest_timeout_set_timer(self) -> Generator[None, object, object]:
        result = yield
        if self._has_shorter_limit:
            signal.signal(signal.SIGALRM, self._interrupt)
        return result

    def _interrupt(self, *_: object) -> None:
        """Act like Ctrl-C. Event loops, Hypothesis and the searches would catch another exception, and go on."""
        signal.setitimer(signal.ITIMER_REAL, _INTERRUPT_AGAIN_S)
        if self._may_interrupt:
            self._has_interrupted = True
            self._descendants += psutil.Process().children(recursive=True)
            raise KeyboardInterrupt

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_call(self) -> Generator[None]:
        self._may_interrupt = True
        try:
            yield
        finally:
            self._may_interrupt = False
            if self._has_interrupted:  # Whatever the test did afterwards is no verdict.
                pytest.skip(_UNFINISHED)

    pytest_runtest_setup = pytest_runtest_call

    @pytest.hookimpl(specname="pytest_runtest_setup", tryfirst=True)
    def pytest_skip_if_late(self) -> None:
        """A worker takes its first test even if collecting has used up the time."""
        if time.time() >= self._until_s:
            pytest.skip(_TIME_IS_USED)

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_teardown(self) -> Generator[None]:
        try:
            yield
        except Exception, pytest.fail.Exception:
            if not self._has_interrupted:  # Otherwise the fixtures find the test's work half done.
                raise

    def pytest_runtest_makereport(self, item: pytest.Item) -> None:
        if time.time() >= self._until_s:
            item.session.shouldstop = _TIME_IS_USED

    @pytest.hookimpl(trylast=True)  # after the last fixtures have stopped their servers
    def pytest_sessionfinish(self) -> None:
        """An interrupted ``subprocess.run`` kills its child, and leaves the nodes that the child has started."""
        _, orphans = psutil.wait_procs(self._descendants, timeout=_ORPHANS_WAIT_S)
        for orphan in orphans:
            with suppress(psutil.NoSuchProcess):
                orphan.kill()


class SampleSummary:
    """Reports what ran, and sets the exit status. With xdist, this happens in the process that starts the workers."""

    def __init__(self, command: str) -> None:
        self._command = command
        self._is_time_used = False
        self._selected = 0
        self._started: set[str] = set()
        self._failed: set[str] = set()
        self._unfinished_after_s: dict[str, float] = {}

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.when == "teardown" and not report.failed:
            return
        if report.skipped and _TIME_IS_USED in report.longreprtext:
            return
        self._started.add(report.nodeid)
        if report.failed:
            self._failed.add(report.nodeid)
        elif report.skipped and _UNFINISHED in report.longreprtext:
            self._unfinished_after_s[report.nodeid] = report.duration

    def pytest_keyboard_interrupt(self, excinfo: pytest.ExceptionInfo[BaseException]) -> None:
        self._is_time_used = excinfo.value.args == (_TIME_IS_USED,)

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        self._selected = session.testscollected
        if not self._is_time_used:
            return
        if session.testsfailed or self._is_empty():
            session.exitstatus = pytest.ExitCode.TESTS_FAILED
        else:
            session.exitstatus = pytest.ExitCode.OK

    def _is_empty(self) -> bool:
        return self._started == self._unfinished_after_s.keys()

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        write = terminalreporter.line
        unfinished = len(self._unfinished_after_s)
        terminalreporter.section("sample")
        write(
            f"Sample of `{self._command}`: {len(self._started) - unfinished} of {self._selected} tests ran, "
            f"{len(self._failed)} of them failed. Unfinished: {unfinished}. "
            f"Not started: {self._selected - len(self._started)}."
        )
        if self._is_time_used and self._is_empty():
            write("The time was too short for a sample, so this part fails. Raise LONG_MINUTES.")
        for nodeid, duration_s in self._unfinished_after_s.items():
            write(f"Unfinished after {duration_s:.0f} s. To run it whole: {self._command_for(nodeid)}")
        for nodeid in sorted(self._failed):
            write(f"Failed. To repeat it: {self._command_for(nodeid)}")

    def _command_for(self, nodeid: str) -> str:
        """The id passes through the user's shell, make, and the shell of the recipe."""
        escaped = re.sub(r'[\\"$`]', r"\\\g<0>", nodeid)
        argument = f'"{escaped}"'.replace("$", "$$")
        return f"{self._command} PYTEST_ARGS={shlex.quote(argument)}"
