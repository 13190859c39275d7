"""The protections between partitions that a test turns off, one at a time, to see that the simulation notices.

Each switch has a short trial whose faults make its protection matter. The seed varies the requests and the timing.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, NamedTuple
from unittest.mock import patch

from msgspec.structs import replace

from actorkit.journal.memory import MemoryJournal
from actorkit.journal.notes import INTENT
from actorkit.journal.partitioned.partition import Partition
from actorkit.journal.partitioned.store import PartitionedStore
from actorkit.testing.simulation import Fault, FaultPlan
from actorkit.testing.simulation.search import attempt
from actorkit.testing.simulation.store import StoreSettings
from actorkit.testing.simulation.trial import Finding, Trial
from tests.simulation.bank import BankLoad
from tests.simulation.partition_trials import BANK, CAPACITY
from tests.simulation.trials import Load
from tests.workflow.model.switches import edited

__all__ = ["PARTITION_SWITCHES", "PartitionSwitch"]

_STORE = StoreSettings(partitions=2)
_MESSAGES = Load(nodes=2, clients=1, operations=1, pools=1, hazards=0, transfers=0, burst=0, readers=0, store=_STORE)
_TRANSACTIONS = BankLoad(
    accounts=12, clients=8, seconds=0.3, think_max_s=0.03, rush=0, runs=0, impatient=0, auditors=0, store=_STORE
)


class PartitionSwitch(NamedTuple):
    """One protection. ``finds`` is the kind of the finding that it prevents."""

    name: str
    turns_off: str
    off: Callable[[], AbstractContextManager[Any]]
    load: Load | BankLoad
    finds: str
    faults: tuple[Fault, ...] = ()

    def findings(self, seed: int) -> list[Finding]:
        heal_at_s = max((fault.start_s + fault.duration_s for fault in self.faults), default=0.0)
        trial = Trial(seed, self.load, FaultPlan(self.faults, heal_at_s))
        return list(attempt(CAPACITY if isinstance(self.load, Load) else BANK, trial, limit_s=0).findings)


async def _nothing(*args: Any, **options: Any) -> None:
    pass


def _receipts_are_ignored() -> AbstractContextManager[Any]:
    """Relays still collect them, so that only a repeated delivery does harm."""
    find, settle = MemoryJournal.find_notes, MemoryJournal._settle

    async def find_notes(self, keys, *, marks=()):
        return await find(self, () if marks else keys, marks=marks)

    def settled(self, append, settles):
        return settle(self, append, settles) or settles.source is not None

    return patch.multiple(MemoryJournal, find_notes=find_notes, _settle=settled)


def _reads_are_not_confirmed() -> AbstractContextManager[Any]:
    return patch.object(Partition, "confirmed", lambda self, read, **options: read)


PARTITION_SWITCHES = [
    PartitionSwitch(
        "receipts",
        "a message is handled although its receipt exists",
        _receipts_are_ignored,
        _MESSAGES,
        "P14",
        (Fault("write_errors", 0.5, 4.0, intensity=0.6, partition=1),),
    ),
    PartitionSwitch(
        "marks",
        "a message counts as new again once its receipt is deleted",
        edited(MemoryJournal.delete_notes, "note.kind == RECEIPT", "False"),
        _MESSAGES,
        "P14",
        (Fault("slow_disk", 0.0, 3.0, intensity=0.6, partition=1), Fault("pause", 2.0, 9.0, "node-1")),
    ),
    PartitionSwitch(
        "standby first",
        "a message is relayed before the sender's standby has it",
        _reads_are_not_confirmed,
        replace(_MESSAGES, errands=40),
        "P14",
        tuple(Fault("store_failover", 1.6 + 2 * n, 0.5, partition=1) for n in range(8)),
    ),
    PartitionSwitch(
        "intents",
        "a held entity leaves no intent for its next owner",
        edited(
            MemoryJournal._change_promises,
            "self._notes[note[:5]] = note",
            f"self._notes |= {{}} if note.kind == {INTENT} else {{note[:5]: note}}",
        ),
        _TRANSACTIONS,
        "P24",
        (Fault("write_errors", 0.1, 0.2, partition=1),),
    ),
    PartitionSwitch(
        "fence of decisions",
        "a transaction can commit after its holder has given it up",
        lambda: patch.object(MemoryJournal, "fence", _nothing),
        _TRANSACTIONS,
        "P24",
        (Fault("pause", 0.2, 2.5, "node-3"),),
    ),
    PartitionSwitch(
        "sweep",
        "receipts and decisions are never deleted",
        lambda: patch.object(PartitionedStore, "sweep", _nothing),
        _TRANSACTIONS,
        "notes",
    ),
]
