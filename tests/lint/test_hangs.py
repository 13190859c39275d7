"""A test that hangs fails by name, and the other tests still run."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

CONFTEST = """
from tests.support.hangs import Hangs

def pytest_configure(config):
    config.pluginmanager.register(Hangs(grace_s=3))
"""

TESTS = """
import asyncio, threading, time
import pytest

@pytest.mark.timeout(2)
def test_loop_swallows_the_time_limit():
    async def wait_for_ever():
        asyncio.get_running_loop().call_soon(time.sleep, 1000)
        await asyncio.Event().wait()

    asyncio.run(wait_for_ever())

@pytest.fixture
def endless_teardown():
    yield
    threading.Event().wait()

@pytest.mark.timeout(2)
def test_teardown_hangs_after_a_failure(endless_teardown):
    raise ValueError

def test_goes_on():
    pass
"""


@pytest.mark.heavy
def test_a_hanging_test_is_ended_and_shows_where_it_waits(tmp_path):
    (tmp_path / "conftest.py").write_text(CONFTEST)
    (tmp_path / "test_them.py").write_text(TESTS)
    plugins = ["-p", "xdist", "-p", "timeout"]
    ended = subprocess.run(
        [sys.executable, "-m", "pytest", *plugins, "-n", "1", "--basetemp", tmp_path / "temp"],
        cwd=tmp_path,
        env={"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTHONPATH": str(Path(__file__).parents[2])},
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert "crashed while running 'test_them.py::test_loop_swallows_the_time_limit'" in ended.stdout
    assert "crashed while running 'test_them.py::test_teardown_hangs_after_a_failure'" in ended.stdout
    assert "1 passed" in ended.stdout
    assert "in wait_for_ever" in ended.stderr
