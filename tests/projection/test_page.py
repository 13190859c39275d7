"""The page on tables runs as it stands there."""

from __future__ import annotations

import os
import re
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from tests.docs.pages import text_of

pytestmark = pytest.mark.slow

PAGE = text_of("how-to/sql-tables.md") + text_of("how-to/operate-projections.md")


def test_the_program_fills_the_table_and_what_it_has_is_right(tmp_path: Path) -> None:
    for name, program in re.findall(r"^```python\n# (\S+)\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL):
        (tmp_path / name).write_text(program)
    [query] = re.findall(r"^sqlite3 reports.db '(.*)'$", PAGE, re.MULTILINE)
    for _ in range(2):
        done = subprocess.run([sys.executable, "main.py"], cwd=tmp_path, capture_output=True, text=True, timeout=60)
        assert done.returncode == 0, done.stderr
    with closing(sqlite3.connect(tmp_path / "reports.db")) as db:
        assert sorted(db.execute(query).fetchall()) == [("gpu-a100", 6), ("gpu-h100", 6)]
    urls = {"ACTORKIT_DATABASE": "sqlite:///reports.db", "ACTORKIT_JOURNAL": "sqlite:///stock.db"}
    for command in re.findall(r"^actorkit ([^#\n]*)", PAGE, re.MULTILINE):
        actorkit = [sys.executable, "-c", "from actorkit.cli.main import main; main()", *command.split()]
        done = subprocess.run(
            actorkit, cwd=tmp_path, capture_output=True, text=True, timeout=60, env={**os.environ, **urls}
        )
        assert done.returncode == 0, done.stderr
    assert "2 entities compared, 0 rows differ" in done.stdout


def test_the_page_has_a_projection_of_several_entities_and_one_that_tells(tmp_path: Path) -> None:
    [program] = re.findall(r"^```python\n# sales.py\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)
    (tmp_path / "sales.py").write_text(program)
    (tmp_path / "main.py").write_text(MAIN)
    done = subprocess.run([sys.executable, "main.py"], cwd=tmp_path, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
    assert re.fullmatch(r"[Bb]ill/1/1: ann has paid 30\n", done.stdout)
    with closing(sqlite3.connect(tmp_path / "reports.db")) as db:
        assert db.execute("SELECT * FROM customer").fetchall() == [("ann", 2, 30)]


MAIN = """
import asyncio

from actorkit import ActorSystem
from actorkit.projection import Projections
from sales import Announcements, Bill, Customers, Order


async def main() -> None:
    customers, announcements = Customers(), Announcements()
    async with ActorSystem("sqlite:///sales.db") as system:
        async with Projections(system, "sqlite:///reports.db", [customers, announcements]) as projections:
            await system.get(Order, "1").place("ann")
            await system.get(Order, "2").place("ann")
            await system.get(Bill, "1").pay("ann", 30)
            await projections.caught_up(customers)
            await projections.caught_up(announcements)


asyncio.run(main())
"""
