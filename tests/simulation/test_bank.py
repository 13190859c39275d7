"""Transactions are atomic and strictly serializable under every fault, and the simulation notices if they are not."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from actorkit.testing.checkers import Outcome, read_contents
from actorkit.testing.checkers.commits import Commits
from actorkit.testing.checkers.linearizability import check_linearizable
from actorkit.testing.checkers.report import render
from actorkit.testing.simulation import CATALOGUE, Fault, FaultPlan
from actorkit.testing.simulation.disk import without_waiting
from actorkit.testing.simulation.trial import Result, Trial
from tests.simulation.accounts import AccountModel, OutOfBounds
from tests.simulation.bank import Bank, BankLoad
from tests.simulation.bank_switches import BANK_SWITCHES, BankSwitch
from tests.simulation.bank_trials import BANK, CALM, BankSimulation, flurry
from tests.support.tiers import slow_after

KINDS = [name for name, kind in CATALOGUE.items() if kind.in_swarm]
GROUPS = [KINDS[first::6] for first in range(6)] + [["store_goes_back"]]
SEEDS_MAX = 30
"""At least a third of all seeds find each violation."""

pytestmark = pytest.mark.timeout(600)


def assert_nothing_found(result: Result, repeat: str = "") -> None:
    assert not result.findings, "\n".join([*map(str, result.findings), repeat])


@pytest.mark.verifies("P24")
@pytest.mark.parametrize("kinds", slow_after(1, GROUPS), ids="+".join)
def test_transactions_are_strictly_serializable_under_each_kind_of_fault(kinds: list[str], sim_seed: int) -> None:
    assert_nothing_found(BANK.run(flurry(sim_seed, kinds)))


@pytest.mark.long_cases("1")
@pytest.mark.slow
@pytest.mark.parametrize("number", range(2))
def test_no_transaction_fails_or_stalls_while_a_node_leaves_and_joins(number: int, sim_seed: int) -> None:
    assert_nothing_found(CALM.run(CALM.trial(sim_seed + number)), CALM.repeat(sim_seed + number))


@pytest.mark.long
@pytest.mark.parametrize("simulation", [BANK, CALM], ids=["faults", "calm"])
@pytest.mark.parametrize("number", range(20))
def test_fresh_seeds_of_the_bank_find_nothing(simulation: BankSimulation, number: int, sim_seed: int) -> None:
    for seed in range(sim_seed + 10 * number, sim_seed + 10 * (number + 1)):
        assert_nothing_found(simulation.run(simulation.trial(seed)), simulation.repeat(seed))


def situations_of(bank: Bank) -> Iterator[str]:
    for each in bank.recorder.history().operations:
        if each.is_transaction and each.outcome is Outcome.REPLIED:
            yield from (call.name for call in each.calls)
        elif each.is_transaction and each.code == OutOfBounds.code:
            place = "later" if each.value["call_index"] else "first"
            yield f"{'keyed' if each.key else 'unkeyed'} rejection of a {place} call"
        elif each.is_transaction and str(each.value).startswith("HandlerFailed"):
            yield "failure"
    commits = Commits(without_waiting(read_contents(bank.world.store.disk.store))).all
    orders = {tuple(share.stream for share in each.transaction.shares) for each in commits if each.transaction}
    yield from ("opposite orders" for order in orders if len(order) == 2 and order[::-1] in orders)


@pytest.mark.slow
def test_the_workload_has_every_kind_of_transaction() -> None:
    missing = {"move", "look", "touch", "tell", "close", "failure", "opposite orders"}
    missing |= {f"{key} rejection of a {place} call" for key in ("keyed", "unkeyed") for place in ("first", "later")}
    for seed in range(SEEDS_MAX):
        result, bank = CALM.ran(Trial(seed, BankLoad(accounts=4, seconds=1.3, think_max_s=0.1, busy_from=8)))
        assert_nothing_found(result)
        missing -= {*situations_of(bank)}
        if not missing:
            break
    assert not missing


@pytest.mark.slow
def test_one_seed_gives_one_run_of_the_bank() -> None:
    trial = Trial(1, BankLoad(seconds=0.4, think_max_s=0.05), FaultPlan((Fault("write_errors", 0.2, 0.1),), 0.4))
    assert BANK.run(trial).digest == BANK.run(trial).digest


@pytest.mark.slow
def test_each_account_alone_is_linearizable() -> None:
    _, bank = CALM.ran(Trial(1, BankLoad(seconds=1.0, impatient=0)))
    verdicts = check_linearizable(bank.recorder.history(), {"account": AccountModel()})
    assert len(verdicts) == bank.load.accounts
    assert all(verdict.ok for verdict in verdicts), render(verdicts)


@pytest.mark.slow
@pytest.mark.mutation
@pytest.mark.verifies("P8")
@pytest.mark.parametrize("switch", BANK_SWITCHES, ids=lambda switch: switch.name.replace(" ", "-"))
def test_without_a_protection_of_transactions_its_violation_is_found(switch: BankSwitch, sim_seed: int) -> None:
    seeds = range(sim_seed, sim_seed + SEEDS_MAX)
    with switch.off():
        seed = next((each for each in seeds if any(switch.finds in str(f) for f in switch.findings(each))), None)
    assert seed is not None
    assert switch.findings(seed) == [], "with the protection, the same trial finds nothing"


def test_the_docs_name_every_switch_of_transactions() -> None:
    text = Path(__file__).with_name("README.md").read_text()
    table = text[text.index("| switch for transactions |") :].partition("\n\n")[0]
    _, *rows = re.findall(r"^\| ([a-z][a-z -]*) \| ([^|]*) \|$", table, re.MULTILINE)
    assert rows == [(switch.name, switch.turns_off) for switch in BANK_SWITCHES]
