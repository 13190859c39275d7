"""Transactions under all that can go wrong: the trials of the bank workload, and their checks.

``python -m tests.simulation.bank_trials --seed 7`` runs one seed and shows what has happened.
"""

import argparse
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

import msgspec

from actorkit.persistence.declaration import entity_type_of
from actorkit.testing.checkers import Operation, Outcome, Violation, check_serializable, read_contents
from actorkit.testing.recorded_transact import NO_EFFECT
from actorkit.testing.simulation import CATALOGUE, Fault, FaultPlan
from actorkit.testing.simulation.disk import without_waiting
from actorkit.testing.simulation.faults import swarm
from actorkit.testing.simulation.randomness import stream
from actorkit.testing.simulation.trial import Case, Finding, Result, Trial
from actorkit.transactions.hops import HOLD_S
from tests.checkers.bounds import check_limits
from tests.checkers.journal_audit import audit_journal, check_acknowledged, check_snapshots
from tests.checkers.read_model import check_seen
from tests.simulation.accounts import check_effects, check_shown
from tests.simulation.bank import IMPATIENT, Bank, BankLoad

__all__ = ["BANK", "CALM", "BankSimulation", "flurry"]

_NODES: Final = ("node-1", "node-2", "node-3")
_KINDS: Final = tuple(name for name, kind in CATALOGUE.items() if kind.in_swarm)


def _deciders(seed: int) -> int:
    return stream(seed, "deciders").choice([0, 2, 4])


def flurry(seed: int, kinds: Sequence[str]) -> Trial[BankLoad]:
    """A short, busy trial, in which faults of each of these kinds hit transactions that are under way."""
    random = stream(seed, "flurry")
    seconds = random.choice([0.5, 1.0, 1.0, 3.0])
    load = BankLoad(
        shards=random.choice([1, 3, 6, 12]),
        accounts=random.choice([2, 3, 5, 10]),
        clients=random.choice([4, 8]),
        seconds=seconds,
        think_max_s=seconds / random.choice([8, 16]),
        rush=random.choice([0, 3]),
        busy_from=random.choice([2, 4, 32]),
        is_cramped=random.random() < 0.3,
        is_disordered=random.random() < 0.25,
        deciders=_deciders(seed),
    )
    faults = [
        Fault(
            kind,
            round(seconds * random.random(), 4),
            # From one commit to longer than a hold, and longer than a lease.
            round(random.choice([0.005, 0.03, 0.2, 0.2, 1.0, 2.3, 4.0]) * random.uniform(0.8, 1.2), 4),
            random.choice(_NODES) if CATALOGUE[kind].hits == "node" else "",
            round(random.random(), 3),
        )
        for kind in kinds
        for _ in range(random.randint(1, 4))
    ]
    faults.sort(key=lambda fault: fault.start_s)
    return Trial(seed, load, FaultPlan(tuple(faults), max(fault.start_s + fault.duration_s for fault in faults)))


class BankSimulation:
    """Implements ``Simulation``.

    If ``is_calm``, nothing happens except that a node leaves and joins. Then no call may fail, and no hold time out.
    """

    settings = BankLoad
    workload = Bank

    def __init__(self, *, is_calm: bool = False) -> None:
        self._is_calm = is_calm

    def trial(self, seed: int) -> Trial[BankLoad]:
        random = stream(seed, "trial")
        if not self._is_calm and random.random() < 0.6:
            return flurry(seed, random.sample(_KINDS, random.randint(2, 6)))
        # Only a long run has requests that begin after a fail-over. It has no more requests than a short one.
        stretch = random.choice([0.25, 1.0] if self._is_calm else [1.0, 3.0])
        load = BankLoad(
            shards=random.choice([3, 6, 12]),
            accounts=random.choice([3, 8, 8, 16]),
            seconds=4.0 * stretch,
            think_max_s=0.3 * stretch,
            busy_from=random.choice([2, 4, 8]),
            deciders=_deciders(seed),
        )
        if not self._is_calm:
            load = msgspec.structs.replace(load, is_cramped=random.random() < 0.3)
            return Trial(seed, load, swarm(seed, _NODES, duration_s=load.seconds, share=0.15))
        # The callers' own nodes stay, because a node that stops fails its callers' new calls.
        plan = swarm(seed, _NODES[2:], duration_s=load.seconds, kinds=["leave"], share=0.7)
        return Trial(seed, msgspec.structs.replace(load, callers_nodes=2), plan)

    def run(self, trial: Trial[BankLoad]) -> Result:
        return self.ran(trial)[0]

    def ran(self, trial: Trial[BankLoad], *, watch: bool = False) -> tuple[Result, Bank]:
        """The result, and the run itself."""
        bank = self.workload(trial, repeat=self.repeat(trial.seed))
        if watch:
            bank.world.trace.watch = lambda at_s, line: print(f"{at_s:12.6f}  {line}")
        bank.run()
        prefixes = tuple(f"{entity_type_of(cls).name}/" for cls in bank.classes.values())
        operations = [each for each in bank.recorder.history().operations if each.entities[0].startswith(prefixes)]
        violations = [*_violations(bank, operations), *(_disturbances(bank, operations) if self._is_calm else ())]
        result = Result(
            findings=[
                *(Finding("run", what) for what in bank.world.findings()),
                *(Finding(each.invariant, f"{each.subject}: {each.what}") for each in violations),
            ],
            digest=bank.world.digest,
            simulated_s=bank.world.loop.now_s,
            operations=dict(Counter(operation.outcome.value for operation in operations)),
            faults=dict(Counter(fault.kind for fault in trial.plan.faults)),
            did=dict(bank.world.did),
            trace=bank.world.trace.lines,
        )
        return result, bank

    def simpler(self, load: BankLoad) -> Iterator[BankLoad]:
        for name in ("rush", "auditors", "deciders", "runs", "impatient", "is_cramped", "is_disordered"):
            if value := getattr(load, name):
                yield msgspec.structs.replace(load, **{name: type(value)()})
        for name, least in (("seconds", 1), ("clients", 0), ("accounts", 2), ("rush", 1)):
            value = getattr(load, name)
            for less in dict.fromkeys((value // 2, value - 1)):
                if least <= less < value:
                    yield msgspec.structs.replace(load, **{name: less})

    def repeat(self, seed: int) -> str:
        return f"python -m tests.simulation.bank_trials --seed {seed}" + " --calm" * self._is_calm


def _violations(bank: Bank, operations: list[Operation]) -> list[Violation]:
    contents = without_waiting(read_contents(bank.world.stored))
    system = bank.load.system
    # As in the capacity trials: calls that go back to the front of a queue may exceed its bound.
    limits = {"entities": 2 * system.sharding.entities_max, "calls that wait": 2 * system.persistence.calls_max + 1}
    is_restored = any(fault.kind == "store_goes_back" for fault in bank.world.plan.faults)
    types = [entity_type_of(cls) for cls in bank.classes.values()]
    found = [
        *audit_journal(contents),
        *check_snapshots(contents, types, may_go_back=is_restored),
        *check_limits(bank.readings, limits),
        *bank.unfinished,
    ]
    # A restore loses answered requests, but each transaction only as a whole.
    if not is_restored:
        found += [
            *check_serializable(contents, operations, {each.name: bank.model for each in types}),
            *check_acknowledged(
                contents, operations, refusals_decided_anew=bank.model.refusals_decided_anew, complete=not bank.runs
            ),
            *check_effects(contents.streams, operations, bank.runs),
            *check_seen(bank.seen),
            *check_shown(contents.streams, bank.seen),
        ]
    return list(dict.fromkeys(found))


def _disturbances(bank: Bank, operations: list[Operation]) -> Iterator[Violation]:
    """Without harmful faults, a failed call or a timed-out hold shows a deadlock or a broken hand-off."""
    for operation in operations:
        is_answered = operation.outcome in (Outcome.REPLIED, Outcome.REJECTED) or "injected" in str(operation.value)
        if not is_answered and operation.value != NO_EFFECT and not operation.client.startswith(IMPATIENT):
            yield Violation("stall", f"operation {operation.number}", f"it has failed: {operation.value}")
    if doubts := bank.counted("transaction_doubts"):
        yield Violation("stall", "the nodes", f"{doubts} holds have ended in doubt")
    if bank.longest_hold_s > 0.8 * HOLD_S:
        yield Violation("stall", "the nodes", f"a hold has lasted {bank.longest_hold_s:.2f} s, so it has timed out")


BANK = BankSimulation()
CALM = BankSimulation(is_calm=True)


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.bank_trials", description=__doc__)
    which = parser.add_mutually_exclusive_group(required=True)
    which.add_argument("--seed", type=int, help="run the trial of this seed")
    which.add_argument("--case", type=Path, help="run the trial in this file, as shrinking has written it")
    parser.add_argument("--calm", action="store_true", help="of the trials in which no call may fail")
    parser.add_argument("--watch", action="store_true", help="print everything that happens")
    parser.add_argument("--history", type=Path, help="where to write the operations, as JSON lines")
    chosen = parser.parse_args(argv)
    simulation = CALM if chosen.calm else BANK
    trial = Case.decode(chosen.case.read_bytes(), BankLoad).trial if chosen.case else simulation.trial(chosen.seed)
    result, bank = simulation.ran(trial, watch=chosen.watch)
    if chosen.history is not None:
        chosen.history.write_text("".join(bank.recorder.history().lines()))
    print(f"{trial.settings}\n{len(trial.plan.faults)} faults: {result.faults}\n{result.operations}")
    print(f"{result.simulated_s:.3f} s, trace {result.digest}")
    for finding in result.findings:
        print(f"found: {finding}")
    return 1 if result.findings else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
