"""The page on tables runs as it stands there."""

import os
import re
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from tests.docs.pages import save_files, text_of

pytestmark = pytest.mark.slow

PAGE = text_of("how-to/operate-projections.md")
RUN_EACH = """
import sys
from click.testing import CliRunner
from actorkit.cli.main import main

for command in sys.argv[1:]:
    result = CliRunner().invoke(main, command.split(), catch_exceptions=False)
    assert result.exit_code == 0, f"{command}: {result.output}"
print(result.stdout)
"""


def test_the_program_fills_the_table_and_what_it_has_is_right(tmp_path: Path) -> None:
    save_files("how-to/sql-tables.md", tmp_path)
    for _ in range(2):
        done = subprocess.run([sys.executable, "main.py"], cwd=tmp_path, capture_output=True, text=True, timeout=60)
        assert done.returncode == 0, done.stderr
    with closing(sqlite3.connect(tmp_path / "reports.db")) as db:
        assert sorted(db.execute("SELECT pool, held FROM occupancy")) == [("a100", 6), ("h100", 4)]
        assert sorted(db.execute("SELECT * FROM holdings")) == [("a100", "ann", 6), ("h100", "ann", 4)]
        assert db.execute("SELECT * FROM customer").fetchall() == [("ann", 10)]
    urls = {"ACTORKIT_DATABASE": "sqlite:///reports.db", "ACTORKIT_JOURNAL": "sqlite:///stock.db"}
    commands = re.findall(r"^actorkit ([^#\n]*)", PAGE, re.MULTILINE)
    program = [sys.executable, "-c", RUN_EACH, *commands]
    done = subprocess.run(program, cwd=tmp_path, capture_output=True, text=True, timeout=100, env=os.environ | urls)
    assert done.returncode == 0, done.stderr
    assert "2 entities compared, 0 rows differ" in done.stdout
