"""A test of ``.ci/run`` that takes too much CPU time is pointed out, and still passes."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

PROJECT = Path(__file__).parents[2]
CONFTEST = """
from tests.support import cpu_time

def pytest_configure(config):
    cpu_time.CPU_MAX_S = 0.2
    config.pluginmanager.register(cpu_time.CpuTime())
"""
TESTS = """
import subprocess, sys, threading
import pytest

BURN = '''
import time
end_s = time.process_time() + 0.3
while time.process_time() < end_s:
    pass
'''

@pytest.fixture(scope="module")
def server():
    program = BURN + "print(flush=True); input()"
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        yield process
        process.communicate(b"\\n")

def test_own_process():
    exec(BURN)

def test_ended_child():
    subprocess.run([sys.executable, "-c", BURN], check=True)

def test_running_server(server):
    server.stdout.readline()

@pytest.mark.heavy
def test_of_the_release_check():
    exec(BURN)

@pytest.mark.cpu_max_s(30)
def test_with_its_own_limit():
    exec(BURN)

def test_that_waits_and_ends_the_server(server):
    threading.Event().wait(0.3)
"""


@pytest.mark.heavy
def test_the_summary_and_the_totals_name_the_tests_over_their_limit(tmp_path):
    (tmp_path / "conftest.py").write_text(CONFTEST)
    (tmp_path / "test_them.py").write_text(TESTS)
    (tmp_path / "stages").write_text("0 tests\n9 totals\n")
    environment = {**os.environ, "PYTHONPATH": str(PROJECT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}

    def python(*arguments):
        return subprocess.check_output([sys.executable, *arguments], cwd=tmp_path, env=environment, text=True)

    summary = python("-m", "pytest", "-p", "xdist", "-n", "1", "--basetemp", tmp_path / "temp", "--junitxml=slow.xml")
    totals = python(PROJECT / ".ci" / "totals.py", "stages", "slow.xml")
    for output in (summary, totals):
        named = re.findall(r"::(\w+): [\d.]+ s of CPU time", output)
        assert sorted(named) == ["test_ended_child", "test_own_process", "test_running_server"]
    assert totals.splitlines()[-1] == "6 passed, 0 failed, 0 skipped"
