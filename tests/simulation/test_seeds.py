"""Many runs of the capacity service under faults: always the same ones, fresh ones, and those that once found a bug."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from actorkit.testing.simulation.trial import Case
from tests.simulation.findings import findings_of
from tests.simulation.trials import CAPACITY, HURRIED, Load
from tests.support.tiers import slow_after

pytestmark = pytest.mark.thorough

PROJECT = Path(__file__).parent.parent.parent
REGRESSIONS = sorted((Path(__file__).parent / "regressions").glob("*.json"))
TESTS, SEEDS_EACH = 20, 10
"""Twice 200 seeds, in pieces of a few seconds, which pytest-xdist spreads over the cores."""


def assert_nothing_found(seeds: range) -> None:
    for seed in seeds:
        found = findings_of(CAPACITY.trial(seed))
        assert not found, "\n".join([*map(str, found), f"repeat with: {CAPACITY.repeat(seed)}"])


@pytest.mark.heavy
@pytest.mark.verifies("P3")
@pytest.mark.parametrize("number", slow_after(0, range(TESTS), long_after=1))
def test_fixed_seeds_find_nothing(number: int) -> None:
    assert_nothing_found(range(1 + number * SEEDS_EACH, 1 + (number + 1) * SEEDS_EACH))


@pytest.mark.slow
@pytest.mark.heavy
def test_nothing_is_found_if_every_node_counts_as_busy(monkeypatch, sim_seed: int) -> None:
    monkeypatch.setattr("actorkit.journal.writer._BUSY_FROM", 1)
    assert_nothing_found(range(sim_seed, sim_seed + SEEDS_EACH))


@pytest.mark.heavy
@pytest.mark.verifies("P10")
@pytest.mark.parametrize("number", slow_after(0, range(TESTS), long_after=1))
def test_a_hurried_caller_learns_that_a_command_was_not_stored_only_if_that_is_so(number: int, sim_seed: int) -> None:
    first = sim_seed + number * SEEDS_EACH
    for seed in range(first, first + SEEDS_EACH):
        assert not findings_of(HURRIED.trial(seed)), f"seed {seed}"


@pytest.mark.parametrize("number", range(TESTS))
@pytest.mark.long
def test_fresh_seeds_find_nothing(number: int, sim_seed: int) -> None:
    first = sim_seed + number * SEEDS_EACH
    assert_nothing_found(range(first, first + SEEDS_EACH))


@pytest.mark.parametrize("path", slow_after(3, REGRESSIONS), ids=lambda path: path.stem)
def test_what_was_found_once_is_not_found_again(path: Path) -> None:
    case = Case.decode(path.read_bytes(), Load)
    found = findings_of(case.trial)
    assert not found, "\n".join([case.found, *map(str, found)])


@pytest.mark.slow
@pytest.mark.heavy
def test_one_seed_gives_one_run_in_processes_with_other_hashes(sim_seed: int) -> None:
    command = [
        *(sys.executable, "-m", "actorkit.testing.simulation.command", "tests.simulation.trials:CAPACITY"),
        *("--digests", "--seeds", "6", "--first", str(sim_seed)),
    ]
    digests = [
        subprocess.run(
            command, cwd=PROJECT, env={**os.environ, "PYTHONHASHSEED": hashes}, capture_output=True, check=True
        ).stdout
        for hashes in ("1", "2")
    ]
    assert digests[0].count(b"\n") == 6
    assert digests[0] == digests[1]
    # And in this process, which has run others before.
    last = digests[0].splitlines()[-1].split()
    assert CAPACITY.run(CAPACITY.trial(int(last[0]))).digest == last[1].decode()


LEAVING = """
import asyncio
from actorkit import ShardedActor
from actorkit.testing.simulation import NodeSettings, World

async def story(world):
    await asyncio.sleep(2)
    world.nodes[0].leave()
    await asyncio.sleep(2)

def digest():
    world = World(1, NodeSettings(), nodes=2)
    world.run(story)
    return world.digest

before = digest()

class Unused(ShardedActor): ...

print(before, digest())
"""


@pytest.mark.slow
def test_a_run_does_not_depend_on_the_sharded_actors_of_other_tests() -> None:
    before, after = subprocess.check_output([sys.executable, "-c", LEAVING]).split()
    assert before == after
