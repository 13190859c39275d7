"""A test whose program is missing skips for a contributor, and fails in CI."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

PROJECT = Path(__file__).parents[2]
TESTS = """
import pytest
from tests.support.programs import required

@pytest.fixture(scope="module")
def server():
    return required("a-missing-server")

def test_with_a_fixture(server):
    raise AssertionError

def test_with_a_call():
    required("a-missing-tool")
    raise AssertionError

def test_with_a_program_that_exists():
    assert required("sh").endswith("/sh")
"""


def test_pytest_passes_and_the_totals_fail(tmp_path):
    (tmp_path / "test_them.py").write_text(TESTS)
    (tmp_path / "stages").write_text("0 tests\n9 totals\n")
    environment = {**os.environ, "PYTHONPATH": str(PROJECT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}

    def python(*arguments):
        command = [sys.executable, *arguments]
        return subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)

    tests = python("-m", "pytest", "--junitxml=slow.xml")
    assert tests.returncode == 0, tests.stdout
    totals = python(PROJECT / ".ci" / "totals.py", "stages", "slow.xml")
    assert totals.returncode == 1
    assert "test_with_a_fixture: a-missing-server is not on the PATH" in totals.stdout
    assert "test_with_a_call: a-missing-tool is not on the PATH" in totals.stdout
    assert totals.stdout.splitlines()[-1] == "1 passed, 0 failed, 2 skipped"
