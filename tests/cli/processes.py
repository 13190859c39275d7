"""Runs the ``actorkit`` command as a real process."""

import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

PROJECT = Path(__file__).parents[2]
ACTORKIT = (sys.executable, "-P", "-m", "_actorkit_main")
"""As with the installed script, the current directory is not on the path."""
_END_MAX_S = 50

SHOP = """
from actorkit import Event, PersistentActor, Run, State, applies, command, workflow

class Sold(Event):
    units: int

class Stock(State):
    sold: int = 0

    @applies(Sold)
    def apply(self, event: Sold) -> None:
        self.sold += event.units

class Item(PersistentActor[Stock, Sold], name="shop-item"):
    @command
    def sell(self, units: int) -> int:
        self.emit(Sold(units))
        return self.state.sold

@workflow
async def checkout(run: Run, units: int) -> int:
    return await run.get(Item, "pen").sell(units)
"""


def write_shop(directory: Path) -> None:
    (directory / "shop").mkdir()
    (directory / "shop" / "__init__.py").touch()
    (directory / "shop" / "domain.py").write_text(SHOP)


def environment(*, installed: bool = False) -> dict[str, str]:
    kept = {name: value for name, value in os.environ.items() if not name.startswith(("ACTORKIT_", "PYTHONPATH"))}
    kept["ACTORKIT_OPERATIONS"] = "127.0.0.1:0"
    return kept if installed else {**kept, "PYTHONPATH": str(PROJECT)}


@contextmanager
def started(command: Sequence[str], directory: Path, *, installed: bool = False) -> Iterator[subprocess.Popen[str]]:
    """Send SIGTERM after the block. A process that does not end then fails the test, and is killed."""
    pipe, env = subprocess.PIPE, environment(installed=installed)
    with subprocess.Popen(command, cwd=directory, env=env, stdout=pipe, stderr=pipe, text=True) as process:
        try:
            yield process
        finally:
            process.terminate()
            try:
                process.communicate(timeout=_END_MAX_S)
            finally:
                process.kill()


def finished(command: Sequence[str], directory: Path, *, installed: bool = False) -> subprocess.CompletedProcess[str]:
    env = environment(installed=installed)
    return subprocess.run(command, cwd=directory, env=env, capture_output=True, text=True, timeout=100)
