"""The last step of CI prints where the time went, and ends with the totals."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.thorough

TOTALS = Path(__file__).parents[2] / ".ci" / "totals.py"
REPORT = """<testsuites><testsuite tests="3" time="9">
<testcase classname="tests.journal.test_contract.TestSqlite" name="test_a" time="5"/>
<testcase classname="tests.journal.sqlite.test_lock" name="test_b" time="2"/>
<testcase classname="tests.wire.test_codec" name="test_c" time="1"><failure/></testcase>
</testsuite></testsuites>"""


def test_times_come_first_and_the_totals_last(tmp_path):
    (tmp_path / "stages").write_text("4 make check\n10 make test\n30 totals\n")
    (tmp_path / "fast.xml").write_text(REPORT)
    command = [sys.executable, TOTALS, "stages", "fast.xml", "missing.xml"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    lines = [" ".join(line.split()) for line in done.stdout.splitlines()]
    assert {"6 s make check", "20 s make test", "30 s in all", "9 s fast (3 tests)"} <= set(lines)
    assert {"7 s tests/journal", "5 s tests/journal/test_contract.py (fast)"} <= set(lines)
    assert lines[-1] == "2 passed, 2 failed, 0 skipped"
    assert done.returncode == 1
