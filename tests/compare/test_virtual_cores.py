"""The pacer gives each process one virtual core, and slows its timers down alike."""

import json
import os
import subprocess
import sys
import time
from contextlib import ExitStack

import pytest

from bench.compare.environments import NotInstalled
from bench.compare.processes import PeerFailed
from bench.compare.scale.clock import VirtualClock, require_pacer
from tests.support.programs import required

pytestmark = [pytest.mark.slow, pytest.mark.heavy]

WORK_S = 0.4
PROGRAM = f"""
import asyncio, json, sys, time, uvloop

async def compute():
    until_s = time.thread_time() + {WORK_S}
    while time.thread_time() < until_s:
        await asyncio.sleep(0)

async def wait():
    await asyncio.sleep({WORK_S})

async def main():
    print("ready", flush=True)
    work = globals()[sys.stdin.readline().strip()]
    begin_s = time.monotonic()
    await work()
    print(json.dumps([begin_s, time.monotonic()]), flush=True)
    await asyncio.Event().wait()

uvloop.run(main())
"""


def run_two(work, clock):
    """Runs two members on one real core. Returns the seconds that they took on their clocks, and in real time."""
    with ExitStack() as stack:
        members = []
        for _ in range(2):
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
            member = subprocess.Popen([sys.executable, "-c", PROGRAM], env=os.environ | clock.environment, **pipes)
            stack.enter_context(member)
            stack.callback(member.kill)
            assert member.stdout.readline() == "ready\n"
            members.append(member)
        clock.start([member.pid for member in members])
        begin_s = time.monotonic()
        for member in members:
            os.sched_setaffinity(member.pid, [max(os.sched_getaffinity(0))])
            print(work, file=member.stdin, flush=True)
        spans = [json.loads(member.stdout.readline()) for member in members]
        return max(end for _, end in spans) - min(begin for begin, _ in spans), time.monotonic() - begin_s


@pytest.mark.parametrize("slowdown", [1, 4], ids=["the clock waits for them", "they wait for the clock"])
def test_two_busy_processes_on_one_real_core_each_get_one_virtual_core(slowdown, tmp_path):
    required("cc")
    clock = VirtualClock(slowdown, tmp_path)
    virtual_s, real_s = run_two("compute", clock)
    assert 0.8 * WORK_S < virtual_s < 1.6 * WORK_S, "without the pacer, they need twice the time of their work"
    assert real_s > 0.8 * WORK_S * max(2, slowdown)
    assert clock.cpu_s() == pytest.approx(2 * WORK_S, rel=0.2)


def test_a_timer_runs_in_virtual_time_and_costs_no_cpu(tmp_path):
    required("cc")
    clock = VirtualClock(3, tmp_path)
    virtual_s, real_s = run_two("wait", clock)
    assert virtual_s > 0.95 * WORK_S
    assert real_s > 0.95 * WORK_S * 3
    assert clock.cpu_s() < 0.1 * WORK_S


def test_the_clock_does_not_start_if_a_process_runs_without_the_pacer(tmp_path):
    required("cc")
    with pytest.raises(PeerFailed, match="0 processes have loaded the pacer instead of 1"):
        VirtualClock(2, tmp_path).start([os.getpid()])


def test_a_machine_without_a_compiler_or_without_linux_is_told_why(monkeypatch, tmp_path):
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(NotInstalled, match="need a C compiler"):
        require_pacer()
    monkeypatch.setattr(sys, "platform", "darwin")
    with pytest.raises(NotInstalled, match="need Linux"):
        require_pacer()
