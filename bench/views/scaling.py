"""What a write costs as the cluster grows, and the rate at which views alone would occupy every node.

    git worktree add ../released COMMIT
    python -m bench.views.scaling [../released] [--only calls|cpu]

Each measurement is a new process, and the trees are interleaved. ``scaling_loads`` has the loads.
"""

import json
import os
import subprocess
import sys
from pathlib import Path
from statistics import median

import click

_THIS_TREE = Path(__file__).resolve().parents[2]
_LOADS = {
    "calls": [(1, 2_400, 3_000), (3, 2_400, 3_000), (12, 2_400, 3_000)],
    "cpu": [(3, 2_500, 3_000), (3, 100_000, 30_000)],
}
"""Nodes, writes per second, and entities."""


def measure(tree: Path, kind: str, load: tuple[int, ...]) -> dict[str, float]:
    """Run a load with the actorkit in ``tree``, in a new process."""
    command = [sys.executable, "-P", str(Path(__file__).with_name("scaling_loads.py")), kind, *map(str, load)]
    environment = os.environ | {"PYTHONPATH": str(tree), "PYTHONHASHSEED": "0"}
    figures: dict[str, float] = json.loads(subprocess.check_output(command, cwd=tree, env=environment))
    return figures


def _compare(trees: list[Path], kind: str, load: tuple[int, ...], rounds: int) -> None:
    results = [[measure(tree, kind, load) for tree in trees] for _ in range(rounds)]
    print("{} nodes, {:,} writes/s, {:,} entities".format(*load))
    for name in results[0][0]:
        line = f"  {name:24}{median(each[0][name] for each in results):12,.1f}"
        if len(trees) > 1:
            line += f"   checkout {median(theirs[name] for _, theirs in results):10,.1f}"
            line += f"   ratio {median(ours[name] / theirs[name] for ours, theirs in results):.2f}"
        print(line, flush=True)


@click.command()
@click.argument("checkout", required=False, type=click.Path(exists=True, resolve_path=True, path_type=Path))
@click.option("--only", type=click.Choice(list(_LOADS)), help="Only count calls, or only measure CPU time.")
@click.option("--rounds", type=click.IntRange(1), default=1, show_default=True, help="Measurements of each CPU time.")
def main(checkout: Path | None, only: str | None, rounds: int) -> None:
    """Measure this tree, beside CHECKOUT if it is given."""
    trees = [_THIS_TREE]
    if checkout is not None:
        if not (checkout / "actorkit" / "__init__.py").exists():
            raise click.BadParameter(f"{checkout} is not a checkout of actorkit.", param_hint="CHECKOUT")
        trees.append(checkout)
    if only != "cpu":
        for load in _LOADS["calls"]:
            _compare(trees, "calls", load, rounds=1)
    if only != "calls":
        for load in _LOADS["cpu"]:
            _compare(trees, "cpu", load, rounds)


if __name__ == "__main__":
    main()
