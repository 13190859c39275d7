"""Convoys are atomic and strictly serializable under every fault, and the simulation notices if they are not."""

import re
from collections import Counter
from itertools import count
from pathlib import Path

import pytest
from msgspec.structs import replace

from actorkit.testing.simulation import Fault, FaultPlan
from actorkit.testing.simulation.trial import Trial
from tests.simulation.basket_switches import BASKET_SWITCHES, WRITE_ERRORS, BasketSwitch
from tests.simulation.baskets import BASKETS, BRIEF, CALM_BASKETS, CHECKOUTS, KINDS, BasketLoad, Baskets, rush_hour
from tests.support.tiers import slow_after

GROUPS = [KINDS[first::12] for first in range(12)]
SEEDS_MAX = 40
STEPS = 400
"""The intensity of ``crash_at_step`` is a fraction of this."""

pytestmark = [pytest.mark.timeout(600), pytest.mark.verifies("P24")]


def checked(trial: Trial[BasketLoad], simulation=BASKETS) -> Baskets:
    result, baskets = simulation.ran(trial)
    assert not result.findings, "\n".join([*map(str, result.findings), repr(trial)])
    return baskets


def test_contended_baskets_form_convoys_and_are_strictly_serializable(sim_seed: int) -> None:
    baskets = checked(Trial(sim_seed, replace(BRIEF, hall="t0")), CALM_BASKETS)
    assert baskets.counted("convoy_members") > 2 * baskets.counted("convoys") > 0


@pytest.mark.slow
@pytest.mark.parametrize("number", range(len(GROUPS)), ids=lambda number: "+".join(GROUPS[number]))
def test_convoys_are_strictly_serializable_under_each_kind_of_fault(number: int, sim_seed: int) -> None:
    assert checked(rush_hour(sim_seed + number, GROUPS[number])).counted("convoys")


@pytest.mark.slow
@pytest.mark.parametrize("number", slow_after(0, range(len(GROUPS)), long_after=2))
def test_checkouts_and_steps_in_convoys_are_strictly_serializable_under_faults(number: int, sim_seed: int) -> None:
    trial = rush_hour(sim_seed + number, GROUPS[number])
    load = replace(trial.settings, accounts=2, waves=2, rush=3, checkouts=6, repriced=0.2, rushed_runs=9)
    # Cramped nodes may run too few transactions at once for a convoy.
    load = replace(load, is_cramped=False)
    situations = checked(Trial(trial.seed, load, trial.plan)).situations
    assert situations["checkout, stored"]
    assert situations["step, stored"]


@pytest.mark.parametrize("number", slow_after(0, range(60), long_after=1))
def test_no_basket_fails_or_stalls_while_a_node_leaves_and_joins(number: int, sim_seed: int) -> None:
    assert checked(CALM_BASKETS.trial(sim_seed + number), CALM_BASKETS).counted("convoys")


@pytest.mark.long
@pytest.mark.parametrize("number", range(30))
def test_fresh_seeds_of_the_baskets_find_nothing(number: int, sim_seed: int) -> None:
    for seed in range(sim_seed + 10 * number, sim_seed + 10 * (number + 1)):
        checked(BASKETS.trial(seed))


@pytest.mark.slow
def test_a_client_waits_for_the_duplicate_of_a_request_whose_rejection_is_not_remembered() -> None:
    """The network duplicates a basket. The first copy gets ``NotNow``, and the second one is stored."""
    checked(BASKETS.trial(3243397))


@pytest.mark.parametrize(
    "stride", [pytest.param(12, marks=pytest.mark.slow), pytest.param(1, marks=[pytest.mark.slow, pytest.mark.heavy])]
)
@pytest.mark.parametrize("node", ["node-1", "node-2", "node-3"])
@pytest.mark.parametrize("checkouts", [0, pytest.param(6, marks=pytest.mark.heavy)])
def test_a_node_may_crash_at_each_step_of_a_convoy(checkouts: int, node: str, stride: int, sim_seed: int) -> None:
    load = replace(BRIEF, waves=1, seconds=0.01, rush=8 - checkouts, checkouts=checkouts, lead_s=0.0)
    for step in count(0, stride):
        crash = Fault("crash_at_step", 0.5, 0.05, node, (step + 0.5) / STEPS)
        baskets = checked(Trial(sim_seed, load, FaultPlan((crash,), 0.75)))
        assert baskets.counted("convoys")
        if not baskets.world.did["crash_at_step"]:
            break
    assert step > 0


@pytest.mark.slow
def test_the_workload_has_every_fate_and_recovers_rows_with_several_appends() -> None:
    missing = {"stored", "again", "alone", "passed against the expectation", "recovered row"}
    missing |= {"rejected, stored", "rejected, unstored", "rejected, again"}
    plan = FaultPlan(WRITE_ERRORS, 0.7)
    for seed in range(SEEDS_MAX):
        missing -= checked(Trial(seed, replace(BRIEF, unusual=0.05, rejected=0.12), plan)).situations.keys()
        if not missing:
            break
    assert not missing


@pytest.mark.thorough
def test_checkouts_form_convoys_in_which_some_are_stale(sim_seed: int) -> None:
    situations = checked(Trial(sim_seed, CHECKOUTS), CALM_BASKETS).situations
    assert situations["checkout, stored"]
    assert situations["checkout, stale, unstored"]


@pytest.mark.slow
def test_a_sale_sells_out_exactly(sim_seed: int) -> None:
    baskets = checked(Trial(sim_seed, replace(BRIEF, hall="s0", sells_out=True, rejected=0.0, waves=6)), CALM_BASKETS)
    outcomes = Counter(operation.outcome.value for operation in baskets.recorder.history().operations)
    assert outcomes["rejected"] > 20
    assert outcomes["replied"] > 20
    assert baskets.situations["rejected, stored"]
    assert baskets.situations["rejected, unstored"]


@pytest.mark.slow
def test_one_seed_gives_one_run_of_the_baskets() -> None:
    trial = rush_hour(1, ["write_errors"])
    assert BASKETS.run(trial).digest == BASKETS.run(trial).digest


@pytest.mark.slow
@pytest.mark.mutation
@pytest.mark.verifies("P8")
@pytest.mark.parametrize("switch", BASKET_SWITCHES, ids=lambda switch: switch.name.replace(" ", "-"))
def test_without_a_protection_of_convoys_its_violation_is_found(switch: BasketSwitch, sim_seed: int) -> None:
    seeds = range(sim_seed, sim_seed + SEEDS_MAX)
    with switch.off():
        seed = next((each for each in seeds if any(switch.finds in str(f) for f in switch.findings(each))), None)
    assert seed is not None
    assert switch.findings(seed) == [], "with the protection, the same trial finds nothing"


def test_the_docs_name_every_switch_of_convoys() -> None:
    text = Path(__file__).with_name("README.md").read_text()
    table = text[text.index("| switch for convoys |") :].partition("\n\n")[0]
    _, *rows = re.findall(r"^\| ([a-z][a-z -]*) \| ([^|]*) \|$", table, re.MULTILINE)
    assert rows == [(switch.name, switch.turns_off) for switch in BASKET_SWITCHES]
