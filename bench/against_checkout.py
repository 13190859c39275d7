"""Commands or workflow runs per second of this tree against another checkout of actorkit.

    git worktree add ../released COMMIT
    python -m bench.against_checkout ../released [--postgres] [--runs]

Each measurement is a new process on a new journal, and the two trees are interleaved.
"""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from uuid import uuid4

import click

from bench.measure import scratch
from tests.support.postgres import running_server

THIS_TREE = Path(__file__).resolve().parents[1]
_PROGRAM = """
import asyncio, itertools, sys, time
import actorkit
from bench.pools import Counter

@actorkit.step
async def add(number: int) -> int:
    return number + 1

@actorkit.workflow
async def three_steps(run: actorkit.Run) -> int:
    return await add(await add(await add(0)))

async def main(url, each, in_flight, runs):
    ids = map(str, itertools.count())

    async def caller(pool, count):
        for _ in range(count):
            await (system.get(three_steps, next(ids))() if runs else pool.reserve(1))

    async with actorkit.ActorSystem(url) as system:
        pools = [system.get(Counter, f"pool-{n}") for n in range(in_flight)]
        for count in (5, each):  # the first pass warms up
            begun_s = time.perf_counter()
            await asyncio.gather(*(caller(pool, count) for pool in pools))
        print(each * in_flight / (time.perf_counter() - begun_s))

actorkit.run(main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]), sys.argv[4] == "True"))
"""


def calls_per_second(tree: Path, url: str, each: int, in_flight: int, runs: bool = False) -> float:
    """Measures the actorkit in ``tree``, in a new process."""
    command = [sys.executable, "-c", _PROGRAM, url, str(each), str(in_flight), str(runs)]
    return float(subprocess.check_output(command, cwd=tree, env={**os.environ, "PYTHONPATH": str(tree)}))


@click.command()
@click.argument("checkout", type=click.Path(exists=True, file_okay=False, resolve_path=True, path_type=Path))
@click.option("--postgres", is_flag=True, help="Use a temporary PostgreSQL server instead of SQLite.")
@click.option("--runs", is_flag=True, help="Let each caller run three-step workflows instead of commands.")
@click.option("--rounds", type=click.IntRange(1), default=5, show_default=True, help="Measurements of each tree.")
@click.option("--commands", type=click.IntRange(1), default=50, show_default=True, help="Commands per entity.")
@click.option("--entities", type=click.IntRange(1), default=1000, show_default=True, help="Each has one caller.")
def main(checkout: Path, postgres: bool, runs: bool, rounds: int, commands: int, entities: int) -> None:
    """Compare the commands or runs per second of this tree with those of CHECKOUT."""
    if not (checkout / "actorkit" / "__init__.py").exists():
        raise click.BadParameter(f"{checkout} is not a checkout of actorkit.", param_hint="CHECKOUT")
    with scratch() as directory, ExitStack() as stack:
        server = stack.enter_context(running_server()) if postgres else None

        def measure(tree: Path) -> float:
            url = f"{server.url}&schema={server.new_schema()}" if server else f"sqlite:///{directory}/{uuid4()}.db"
            return calls_per_second(tree, url, commands, entities, runs)

        pairs = [(measure(checkout), measure(THIS_TREE)) for _ in range(rounds)]
    for name, rates in zip((checkout, "this tree"), zip(*pairs, strict=True), strict=True):
        print(f"{name}: {median(rates):,.0f}/s ({min(rates):,.0f} to {max(rates):,.0f})")
    print(f"median ratio: {median(ours / theirs for theirs, ours in pairs):.2f}")


if __name__ == "__main__":
    main()
