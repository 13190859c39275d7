"""A sample ends in time, and reports no test as passed that did not run to its end."""

import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from tests.support.sampling import BATCH_MAX, shuffled

pytestmark = pytest.mark.slow

# The plugins read the time from a file, which the tests set. The deadline is 60.
CONFTEST = """
from pathlib import Path
from types import SimpleNamespace
from tests.support import sampling

sampling.time = SimpleNamespace(time=lambda: float(Path("now").read_text()))

def pytest_configure(config):
    config.pluginmanager.register(sampling.Sample(60, seed=7, overtime_s=1))
    if not hasattr(config, "workerinput"):
        config.pluginmanager.register(sampling.SampleSummary("make it"))
"""

TESTS = """
import asyncio, pathlib, subprocess, time
import pytest

def set_time(now_s):
    pathlib.Path("now").write_text(str(now_s))

def test_passes():
    pass

def test_fails():
    assert False

def test_presses_ctrl_c():
    raise KeyboardInterrupt

@pytest.fixture
def cleanup():
    yield
    pathlib.Path("cleaned").touch()

def test_never_ends(cleanup):
    async def wait_for_ever():
        asyncio.get_running_loop().call_soon(time.sleep, 1000)
        await asyncio.Event().wait()

    pathlib.Path("child").write_text(str(subprocess.Popen(["sleep", "100"]).pid))
    set_time(61)
    asyncio.run(wait_for_ever())

def test_leaves_a_second():
    set_time(59)

def test_uses_up_the_time():
    set_time(61)

def test_comes_too_late():
    pathlib.Path("started").touch()
"""


def run_sample(folder: Path, *names: str, now_s: int = 0, workers: int = 0) -> subprocess.CompletedProcess[str]:
    (folder / "conftest.py").write_text(CONFTEST)
    (folder / "now").write_text(str(now_s))
    (folder / "test_them.py").write_text(TESTS)
    options = ["-p", "xdist", "-p", "timeout", "-n", str(workers), "--timeout=1000", "--basetemp", folder / "temp"]
    return subprocess.run(
        [sys.executable, "-m", "pytest", *options, *(f"test_them.py::test_{name}" for name in names)],
        cwd=folder,
        env={"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTHONPATH": str(Path(__file__).parents[2])},
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )


def test_a_running_test_is_interrupted_and_no_further_test_starts(tmp_path):
    ended = run_sample(tmp_path, "leaves_a_second", "never_ends", "comes_too_late", workers=1)
    assert ended.returncode == pytest.ExitCode.OK
    assert "1 of 3 tests ran, 0 of them failed. Unfinished: 1. Not started: 1." in ended.stdout
    assert "1 passed, 1 skipped" in ended.stdout
    assert """make it PYTEST_ARGS='"test_them.py::test_never_ends"'""" in ended.stdout
    assert (tmp_path / "cleaned").exists()
    assert not (tmp_path / "started").exists()
    with suppress(psutil.NoSuchProcess):
        assert psutil.Process(int((tmp_path / "child").read_text())).status() == psutil.STATUS_ZOMBIE


def test_a_failure_fails_the_sample_and_prints_its_command(tmp_path):
    ended = run_sample(tmp_path, "fails", "uses_up_the_time", "comes_too_late")
    assert ended.returncode == pytest.ExitCode.TESTS_FAILED
    assert "2 of 3 tests ran, 1 of them failed. Unfinished: 0. Not started: 1." in ended.stdout
    assert """make it PYTEST_ARGS='"test_them.py::test_fails"'""" in ended.stdout


def test_a_sample_without_time_fails(tmp_path):
    ended = run_sample(tmp_path, "passes", "comes_too_late", now_s=61)
    assert ended.returncode == pytest.ExitCode.TESTS_FAILED
    assert "0 of 2 tests ran, 0 of them failed. Unfinished: 0. Not started: 2." in ended.stdout


def test_ctrl_c_is_no_success(tmp_path):
    ended = run_sample(tmp_path, "passes", "presses_ctrl_c")
    assert ended.returncode == pytest.ExitCode.INTERRUPTED


def test_the_seed_orders_batches_of_neighbours():
    items = [SimpleNamespace(path=path, number=number) for path in "abc" for number in range(3 * BATCH_MAX)]
    order = shuffled(items, 1)
    assert order == shuffled(items, 1)
    assert order != shuffled(items, 2)
    assert sorted(order, key=items.index) == items
    for start in range(0, len(order), BATCH_MAX):
        first = items.index(order[start])
        assert order[start : start + BATCH_MAX] == items[first : first + BATCH_MAX]
