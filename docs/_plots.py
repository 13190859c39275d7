"""Draws the pictures of ``docs/tutorials/analytics.md`` from the queries on that page. ``make plots`` runs it.

It starts a node on an empty journal, replays all bookings, and writes its history; that takes some minutes.
"""

import re
import signal
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import duckdb
import matplotlib as mpl
from matplotlib.figure import Figure

_PROJECT = Path(__file__).parents[1]
_PAGE = _PROJECT / "docs" / "tutorials" / "analytics.md"
_HTTP = "127.0.0.1:8099"


def answers(states: Path) -> dict[str, tuple[str, list[str], list[tuple[Any, ...]]]]:
    """Run the page's queries, and return each picture's title, column names and rows."""
    db = duckdb.connect()
    block = r"^```sql\n(.*?)^```\n(?:\n!\[(.*?)\]\((.*?)\)$)?"
    views, *questions = re.findall(block, _PAGE.read_text(), re.MULTILINE | re.DOTALL)
    db.execute(views[0].replace("'states/", f"'{states}/").replace("'examples/", f"'{_PROJECT}/examples/"))
    found: dict[str, tuple[str, list[str], list[tuple[Any, ...]]]] = {}
    for query, title, picture in questions:
        asked = db.execute(query)
        found[Path(picture).name] = title, [column[0] for column in asked.description or ()], asked.fetchall()
    return found


def draw(title: str, columns: Sequence[str], rows: Sequence[tuple[Any, ...]], file: Path) -> None:
    """Draw a line for each value of the first column, with the second column as the x axis."""
    # The same data give the same file.
    mpl.rcParams["svg.hashsalt"] = "actorkit"
    figure: Any = Figure(figsize=(8, 3.6), layout="constrained")
    axes = figure.subplots()
    for name in sorted({row[0] for row in rows}):
        line = [row for row in rows if row[0] == name]
        axes.plot([row[1] for row in line], [row[2] for row in line], marker=".", label=name)
    axes.set(title=title, xlabel=columns[1], ylabel=columns[2], ylim=(0, None))
    axes.grid(alpha=0.3)
    axes.legend(frameon=False)
    figure.savefig(file, metadata={"Date": None})


def _wait(process: subprocess.Popen[bytes]) -> None:
    while process.poll() is None:
        try:
            with urllib.request.urlopen(f"http://{_HTTP}/health/ready"):
                return
        except OSError:
            time.sleep(0.1)
    sys.exit("the node has ended")


def main() -> None:
    """Replay the bookings into an empty journal, export the history, and draw the pictures."""
    with tempfile.TemporaryDirectory() as directory:
        journal = f"sqlite:///{directory}/capacity.db"
        service = [sys.executable, "-m", "examples.capacity_service"]
        command = [*service, "node", "--http", _HTTP, "--journal", journal]
        node = subprocess.Popen(command, stderr=subprocess.DEVNULL)  # noqa: S603 - our own
        try:
            _wait(node)
            command = [*service, "replay", "--url", f"http://{_HTTP}", "--branches", "1"]
            subprocess.run(command, check=True)  # noqa: S603 - our own
            command = [*service, "analytics", "--once", "--journal", journal, "--parquet", f"{directory}/states"]
            command += ["--database", f"sqlite:///{directory}/analytics.db"]
            subprocess.run(command, check=True)  # noqa: S603 - our own
        finally:
            node.send_signal(signal.SIGTERM)
            node.wait()
        for picture, (title, columns, rows) in answers(Path(directory) / "states").items():
            draw(title, columns, rows, _PROJECT / "docs" / "images" / picture)
            print(f"docs/images/{picture}")  # noqa: T201


if __name__ == "__main__":
    main()
