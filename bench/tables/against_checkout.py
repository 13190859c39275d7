"""Events per second of a table's rebuild in this tree, against another checkout of actorkit.

    python -m bench.tables.against_checkout ../released [--postgres]

Each tree has one process, which writes its own SQLite journal. The rebuilds are interleaved, each into a new database.
"""

import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from uuid import uuid4

import click

from bench.measure import scratch
from bench.tables.tables import APPENDS
from tests.support.postgres import running_server

_THIS_TREE = Path(__file__).resolve().parents[2]
_PROGRAM = """
import gc, sys
import actorkit, structlog
try:
    from bench.tables import tables
except ImportError:  # the layout of release 0.1.1
    from bench import tables

structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(30))
journal, tables.EVENTS = sys.argv[1], int(sys.argv[2])
actorkit.run(tables.write(journal, tables.EVENTS, tables.ENTITIES))
for url in sys.stdin:
    gc.collect()
    print(actorkit.run(tables._filled(journal, url.strip())), flush=True)
"""


def _start(tree: Path, journal: Path, events: int) -> subprocess.Popen[str]:
    command, env = [sys.executable, "-c", _PROGRAM, str(journal), str(events)], {**os.environ, "PYTHONPATH": str(tree)}
    return subprocess.Popen(command, cwd=tree, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)


@click.command()
@click.argument("checkout", type=click.Path(exists=True, file_okay=False, resolve_path=True, path_type=Path))
@click.option("--postgres", is_flag=True, help="Keep the table on a temporary PostgreSQL server instead of SQLite.")
@click.option("--rounds", type=click.IntRange(1), default=5, show_default=True, help="Measurements of each tree.")
@click.option("--events", type=click.IntRange(1), default=50_000, show_default=True, help="Events in the journal.")
def main(checkout: Path, postgres: bool, rounds: int, events: int) -> None:
    """Compare the events per second of a table's rebuild in this tree with those in CHECKOUT."""
    if not (checkout / "actorkit" / "__init__.py").exists():
        raise click.BadParameter(f"{checkout} is not a checkout of actorkit.", param_hint="CHECKOUT")
    if events % APPENDS:
        raise click.BadParameter(f"{events} is not a multiple of {APPENDS}.", param_hint="--events")
    with scratch() as directory, ExitStack() as stack:
        server = stack.enter_context(running_server()) if postgres else None
        old = stack.enter_context(_start(checkout, directory / "old.db", events))
        new = stack.enter_context(_start(_THIS_TREE, directory / "new.db", events))

        def measure(process: subprocess.Popen[str]) -> float:
            url = f"sqlite:///{directory}/{uuid4()}.db"
            if server:
                server.make_database(name := server.new_schema())
                url = server.url.replace("/postgres?", f"/{name}?")
            print(url, file=process.stdin, flush=True)
            assert process.stdout is not None
            return float(process.stdout.readline())

        pairs = [(measure(old), measure(new)) for _ in range(rounds + 1)][1:]  # The first round warms up.
    for name, rates in zip((checkout, "this tree"), zip(*pairs, strict=True), strict=True):
        print(f"{name}: {median(rates):,.0f}/s ({min(rates):,.0f} to {max(rates):,.0f})")
    print(f"median ratio: {median(ours / theirs for theirs, ours in pairs):.2f}")


if __name__ == "__main__":
    main()
