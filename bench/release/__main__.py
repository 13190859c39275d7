"""Compares the CPU time of this tree with that of a release: ``python -m bench.release``.

Both trees keep their processes for the whole run, get the same calls, and take turns at going first.
"""

import asyncio
import time
from collections import defaultdict
from contextlib import AsyncExitStack
from pathlib import Path
from statistics import median
from typing import NamedTuple

import click

import actorkit
from bench.http.sale_cluster import ROOT, prepare_for_nodes
from bench.measure import scratch
from bench.release.subjects import LOG, Program, Service, Subject
from tests.compatibility.history import PREVIOUS_RELEASE, unpack_release
from tests.support.postgres import PostgresServer, running_server


class Load(NamedTuple):
    kind: str
    nodes: int
    """The nodes of the capacity service, or 0 for a program without HTTP."""
    calls: int
    """The size of a burst, which lasts about a second."""


class Shape(NamedTuple):
    rounds: int
    size: float
    """The calls of a round, as a multiple of a burst."""
    idle_s: float = 0.0
    """The least time without calls before a round."""
    paced_s: float = 0.0
    """If set, a round's calls are spread evenly over this time."""


# Neighbours use different processes, so that one load runs during the idle time of the next.
LOADS = {
    "reserve-1": Load("reserve", 1, 3_000),
    "reserve-3": Load("reserve", 3, 2_000),
    "keys": Load("keys", 0, 5_000),
    "two-pools-1": Load("two-pools", 1, 600),
    "two-pools-3": Load("two-pools", 3, 400),
    "runs": Load("runs", 0, 300),
    "read-1": Load("read", 1, 2_000),
    "read-3": Load("read", 3, 2_000),
}
SHAPES = {
    "burst": Shape(rounds=7, size=1, idle_s=4),
    "steady": Shape(rounds=3, size=3),
    "light": Shape(rounds=3, size=0.1, paced_s=1.5),
}
SETTLE_S = 0.1
"""Work that follows the last answer counts too."""


async def measure(pairs: dict[str, list[Subject]], shape: Shape) -> dict[tuple[str, Subject], list[float]]:
    """Return the CPU time per call in each round, by load and subject."""
    spent_us: dict[tuple[str, Subject], list[float]] = defaultdict(list)
    ended_s = {subject: time.monotonic() for pair in pairs.values() for subject in pair}
    for number in range(shape.rounds):
        first = number % 2
        for name, pair in pairs.items():
            count = round(LOADS[name].calls * shape.size)
            for subject in (pair[first], pair[1 - first]):
                await asyncio.sleep(ended_s[subject] + shape.idle_s - time.monotonic())
                before_s = subject.cpu_s()
                await subject.run(LOADS[name].kind, count, shape.paced_s / count)
                await asyncio.sleep(SETTLE_S)
                spent_us[name, subject].append((subject.cpu_s() - before_s) / count * 1e6)
                ended_s[subject] = time.monotonic()
    return spent_us


def new_subject(tree: Path, nodes: int, server: PostgresServer, directory: Path) -> Subject:
    name = server.new_schema()
    if nodes:
        return Service(tree, f"{server.url}&schema={name}", nodes)
    return Program(tree, f"sqlite:///{directory}/{name}.db")


async def compare(pairs: dict[str, list[Subject]], shapes: dict[str, Shape]) -> None:
    """Print a row for each load and shape. In each pair, the release comes first."""
    async with AsyncExitStack() as stack:
        async with asyncio.TaskGroup() as starts:
            for subject in {subject for pair in pairs.values() for subject in pair}:
                stack.push_async_callback(subject.kill)
                starts.create_task(subject.start())
        await measure(pairs, Shape(rounds=1, size=1))  # warms up
        print("| load | shape | release, µs | this tree, µs | median ratio | range |")
        print("| --- | --- | ---: | ---: | ---: | --- |")
        for shape_name, shape in shapes.items():
            spent_us = await measure(pairs, shape)
            for name, (release, this_tree) in pairs.items():
                theirs = spent_us[name, release]
                ours = spent_us[name, this_tree]
                ratios = [our / their for our, their in zip(ours, theirs, strict=True)]
                print(
                    f"| {name} | {shape_name} | {median(theirs):.0f} | {median(ours):.0f} | {median(ratios):.2f} "
                    f"| {min(ratios):.2f} to {max(ratios):.2f} |",
                    flush=True,
                )


def tree_of(release: str, directory: Path) -> Path:
    if Path(release, "actorkit", "__init__.py").exists():
        return Path(release).resolve()
    try:
        return Path(unpack_release(release, directory / "release"))
    except AssertionError:
        why = f"{release} is no release, commit or checkout of actorkit. In a shallow clone, run git fetch --unshallow."
        raise click.BadParameter(why, param_hint="--against") from None


@click.command()
@click.option("--against", default=PREVIOUS_RELEASE, show_default=True, help="A version, a commit or a checkout.")
@click.option("--load", "loads", type=click.Choice([*LOADS]), multiple=True, default=[*LOADS], help="Only these.")
@click.option("--shape", "shapes", type=click.Choice([*SHAPES]), multiple=True, default=[*SHAPES], help="Only these.")
@click.option("--rounds", type=click.IntRange(1), help="The rounds of each shape, instead of its own number.")
def main(against: str, loads: tuple[str, ...], shapes: tuple[str, ...], rounds: int | None) -> None:
    """Compare the CPU time per call of this tree with that of a release. A ratio above 1 means that it has risen."""
    began_s = time.monotonic()
    chosen = {name: SHAPES[name]._replace(rounds=rounds or SHAPES[name].rounds) for name in shapes}
    with scratch() as directory, running_server() as server:
        trees = [tree_of(against, directory), ROOT]
        prepare_for_nodes(directory)
        LOG.write_bytes(b"")
        sizes = {LOADS[name].nodes for name in loads}
        subjects = {nodes: [new_subject(tree, nodes, server, directory) for tree in trees] for nodes in sizes}
        actorkit.run(compare({name: subjects[LOADS[name].nodes] for name in loads}, chosen))
    print(f"\nCompared with {against} in {time.monotonic() - began_s:.0f} s. The nodes' log is {LOG}.")
    refused = sum(subject.refused for pair in subjects.values() for subject in pair)
    if refused:
        print(f"Overloaded nodes refused {refused} requests, whose repeats count too. Use a quiet machine.")


if __name__ == "__main__":
    main()
