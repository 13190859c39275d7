"""A pytest plugin that ends the process of a test that goes on after its time limit, and shows where it waits.

pytest-timeout raises an exception in whatever code is running. An event loop stores that exception in the current
task and goes on, and cleanup code can wait for the very thing that hangs. xdist reports the ended process as a
failure of the test, and starts another for the remaining tests.
"""

import asyncio
import faulthandler
import inspect
import os
import signal
import sys

import pytest

GRACE_S = 60
"""The time that a test has for its cleanup, after its time limit."""


def awaited_lines(task):
    """The lines at which the coroutines of ``task`` wait, outermost first."""
    coroutine = task.get_coro()
    while inspect.iscoroutine(coroutine) and coroutine.cr_frame is not None:
        frame = coroutine.cr_frame
        yield f"  {frame.f_code.co_filename}:{frame.f_lineno} in {frame.f_code.co_name}"
        coroutine = coroutine.cr_await


class Hangs:
    def __init__(self, grace_s=GRACE_S):
        self._grace_s = grace_s
        # Captured output is lost with the process.
        self._stderr = os.fdopen(os.dup(sys.__stderr__.fileno()), "w")
        self._limit_s = None

    def pytest_unconfigure(self):
        self._stderr.close()

    @pytest.hookimpl(wrapper=True)
    def pytest_timeout_set_timer(self, item, settings):
        result = yield
        self._limit_s = settings.timeout + self._grace_s
        self._start_countdown()
        fail = signal.getsignal(signal.SIGALRM)
        if settings.method == "signal" and callable(fail):

            def show_tasks_and_fail(number, frame):
                __tracebackhide__ = True
                self._show_tasks(item)
                fail(number, frame)

            signal.signal(signal.SIGALRM, show_tasks_and_fail)
        return result

    @pytest.hookimpl(trylast=True)
    def pytest_exception_interact(self):
        """After a failure, pytest stops all countdowns, although the fixtures have yet to be torn down."""
        if self._limit_s is not None:
            self._start_countdown()

    def pytest_runtest_logfinish(self):
        self._limit_s = None
        faulthandler.cancel_dump_traceback_later()

    def _start_countdown(self):
        faulthandler.dump_traceback_later(self._limit_s, file=self._stderr, exit=True)

    def _show_tasks(self, item):
        try:
            tasks = asyncio.all_tasks()
        except RuntimeError:
            tasks = set()
        lines = [f"\n{item.nodeid} has reached its time limit, with {len(tasks)} asyncio tasks."]
        for task in sorted(tasks, key=asyncio.Task.get_name)[:200]:
            lines += [f"Task {task.get_name()}", *awaited_lines(task)]
        print(*lines, sep="\n", file=self._stderr, flush=True)
