"""The checkers are checked: with a protection turned off, the simulation finds what it prevents."""

import re
from pathlib import Path

import pytest

from actorkit.testing.simulation.search import attempt
from tests.simulation.switches import SWITCHES, Switch, seeds_needed
from tests.support.tiers import slow_after

SEEDS_MAX = 100
"""More than any of them should take."""
CONTROLS = 12

pytestmark = [pytest.mark.thorough, pytest.mark.timeout(600)]
"""The twelve runs of the hand-off's order alone take over a minute of a busy machine."""


def by_name(*, in_ci: int) -> pytest.MarkDecorator:
    """The switches test the simulator more than the library, so the release check runs only the first of them."""
    switches = slow_after(0, SWITCHES, long_after=in_ci)
    return pytest.mark.parametrize("switch", switches, ids=lambda switch: switch.name.replace(" ", "-"))


def test_the_docs_name_every_switch() -> None:
    text = Path(__file__).with_name("README.md").read_text()
    table = text[text.index("| switch | what is turned off |") :].partition("\n\n")[0]
    _, *rows = re.findall(r"^\| ([a-z][a-z -]*) \| ([^|]*) \|$", table, re.MULTILINE)
    assert rows == [(switch.name, switch.turns_off) for switch in SWITCHES]


@pytest.mark.mutation
@pytest.mark.verifies("P8")
@by_name(in_ci=6)
def test_without_a_protection_its_violation_is_found(switch: Switch, sim_seed: int) -> None:
    assert seeds_needed(switch, first=sim_seed, seeds_max=SEEDS_MAX) is not None


@pytest.mark.mutation
@by_name(in_ci=1)
def test_with_the_protection_the_same_plans_find_nothing(switch: Switch, sim_seed: int) -> None:
    simulation = switch.protected
    for seed in range(sim_seed, sim_seed + CONTROLS):
        found = attempt(simulation, simulation.trial(seed), limit_s=0).findings
        assert not found, f"seed {seed}: {'; '.join(map(str, found))}"
