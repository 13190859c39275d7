"""Reads the pages of the manual and runs their code. docs/contributing/manual.md describes the markup."""

import os
import re
import subprocess
import sys
from pathlib import Path

PROJECT = Path(__file__).parents[2]
DOCS = PROJECT / "docs"
RUN = "<!-- run -->"
QUICK_PYTHONPATH = f"{PROJECT}{os.pathsep}{PROJECT / 'tests/support/quick_exit'}"
"""For a program whose exit is not under test."""

_BLOCK = re.compile(rf"^(?P<run>{RUN}\n+)?```(?P<language>\w+)\n(?P<text>.*?)^```$", re.MULTILINE | re.DOTALL)
_OUTPUT = re.compile(r"\n+```text\n(.*?)^```$", re.MULTILINE | re.DOTALL)
_FILE = re.compile(r"# (\S+\.(?:py|toml))(, continued)?\n")


def text_of(page: str) -> str:
    """``page`` is a path below docs/, such as ``how-to/testing.md``."""
    return (DOCS / page).read_text(encoding="utf-8")


def blocks(page: str, language: str = "python") -> list[str]:
    return [block["text"] for block in _BLOCK.finditer(text_of(page)) if block["language"] == language]


def save_files(page: str, directory: Path) -> None:
    """Saves each block that begins with ``# name.py`` or ``# name.toml``."""
    for block in blocks(page) + blocks(page, "toml"):
        _save(block, directory)


def _save(block: str, directory: Path) -> None:
    if name := _FILE.match(block):
        path = directory / name[1]
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"{path.read_text()}\n\n{block}" if name[2] else block)


def shell(script: str, directory: Path) -> str:
    """Runs a script with this environment's ``python``, ``pytest`` and ``actorkit``, and returns its output."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("ACTORKIT_", "PYTEST_"))}
    environment["PYTHONPATH"] = QUICK_PYTHONPATH
    environment["PYTEST_ADDOPTS"] = "-p no:schemathesis"  # No page uses this plugin, which takes a second to load.
    environment["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    command = ["sh", "-euc", script]
    done = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, timeout=100)
    assert done.returncode == 0, f"{script}\n{done.stdout}{done.stderr}"
    return done.stdout


def shows(output: str, expected: str) -> bool:
    """Whether the expected lines occur in the output, in order. ``...`` matches any text; spacing is ignored."""
    lines = (" ".join(line.split()) for line in output.splitlines())
    wanted = [" ".join(line.split()) for line in expected.splitlines() if line.strip() not in ("", "...")]
    patterns = (".*".join(map(re.escape, line.split("..."))) for line in wanted)
    return all(any(re.fullmatch(pattern, line) for line in lines) for pattern in patterns)


def follow(text: str, directory: Path) -> None:
    """Follows a page from top to bottom, as a reader would: saves its files and runs its marked commands."""
    for block in _BLOCK.finditer(text):
        if block["language"] in ("python", "toml"):
            _save(block["text"], directory)
        if block["run"]:
            assert block["language"] == "sh", f"{RUN} must stand before an sh block"
            output = shell(block["text"], directory)
            if expected := _OUTPUT.match(text, block.end()):
                assert shows(output, expected[1]), f"{block['text']}\nexpected:\n{expected[1]}\nprinted:\n{output}"
