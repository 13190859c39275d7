"""The benchmark of a rolling deploy: its verdict and its CPU quota."""

import subprocess
import sys

import psutil
import pytest

from bench.http.deploy import verdict
from bench.quota import PERIOD_S, POLL_S, Allowance, cpu_quota, cpu_s
from tests.support.waiting import block_until

pytestmark = pytest.mark.thorough


@pytest.mark.parametrize(
    ("before", "after", "failed", "expected"),
    [
        (100, 114, 0, "passed"),
        (114, 100, 1, "failed"),
        (100, 116, 0, "void"),
        (116, 100, 1, "void"),
    ],
)
def test_a_run_counts_only_if_its_peaks_agree(before, after, failed, expected):
    assert verdict(before, after, failed) == expected


@pytest.mark.parametrize("idle_s", [0, 10])
def test_a_busy_process_gets_its_share_and_saves_nothing_while_idle(idle_s):
    allowance = Allowance(0.25, now_s=0, used_s=0)
    used_s = 0.0
    for poll in range(round((idle_s + 2) / POLL_S)):
        now_s = poll * POLL_S
        if allowance.may_run(now_s, used_s) and now_s >= idle_s:
            used_s += POLL_S
    assert used_s == pytest.approx(0.5, abs=PERIOD_S)


@pytest.mark.skipif(sys.platform != "linux", reason="The quota needs the CPU clock of another process.")
def test_the_supervisor_stops_a_busy_child_and_continues_it_at_the_end():
    with subprocess.Popen([sys.executable, "-c", "while True: pass"]) as child:
        try:
            # The first excess takes minutes to pay back, so only the supervisor's end continues the child.
            with cpu_quota(1e-6) as limit:
                limit(child.pid)
                block_until(lambda: psutil.Process(child.pid).status() == psutil.STATUS_STOPPED)
                stopped_at_s = cpu_s(child.pid)
            block_until(lambda: cpu_s(child.pid) > stopped_at_s + 0.01, within_s=20)
        finally:
            child.kill()
