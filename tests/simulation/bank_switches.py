"""The protections of transactions that a test turns off, one at a time, to see that the simulation notices.

Each switch has a short trial whose faults make its protection matter. The seed varies the requests and the timing.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple
from unittest.mock import patch

from msgspec.structs import replace

from actorkit.journal.memory import MemoryJournal
from actorkit.sharding.shard import Shard
from actorkit.testing.simulation import Fault, FaultPlan
from actorkit.testing.simulation.search import attempt
from actorkit.testing.simulation.trial import Finding, Trial
from actorkit.transactions.checks import Stale
from actorkit.transactions.holds import Holds
from actorkit.transactions.participant import Participant
from actorkit.transactions.promises import PromiseKeeper
from actorkit.transactions.reader import Reader
from actorkit.transactions.rollback import Rollback
from actorkit.transactions.work import Work
from tests.simulation.bank import BankLoad
from tests.simulation.bank_trials import BANK, CALM

__all__ = ["BANK_SWITCHES", "BankSwitch"]

_BRIEF = BankLoad(accounts=4, clients=6, seconds=0.4, think_max_s=0.03, rush=2, runs=0, impatient=0)
_SPREAD = replace(_BRIEF, accounts=16, shards=12, clients=10, seconds=0.3, auditors=0)
"""Many transactions are under way at once."""
_DECIDING = replace(_BRIEF, accounts=8, shards=12, clients=3, deciders=8, rush=0, auditors=0, busy_from=32)
_PAUSE = (Fault("pause", 0.2, 2.5, "node-3"),)
"""Longer than a hold, and shorter than a lease."""


class BankSwitch(NamedTuple):
    """One protection."""

    name: str
    turns_off: str
    patches: Callable[[], list[Any]]
    faults: tuple[Fault, ...] = ()
    load: BankLoad = _BRIEF
    finds: str = "[P24]"
    """A text in the finding that the protection prevents."""

    def findings(self, seed: int) -> list[Finding]:
        heal_at_s = max((fault.start_s + fault.duration_s for fault in self.faults), default=0.0)
        trial = Trial(seed, self.load, FaultPlan(self.faults, heal_at_s))
        return list(attempt(BANK if self.faults else CALM, trial, limit_s=0).findings)

    @contextmanager
    def off(self) -> Iterator[None]:
        """Within, it is turned off."""
        with ExitStack() as stack:
            for each in self.patches():
                stack.enter_context(each)
            yield


def _promises_are_left_behind() -> list[Any]:
    async def kept(self: PromiseKeeper, epochs: Any) -> dict[int, int]:
        return {}

    return [patch.object(PromiseKeeper, "keep", kept)]


def _promises_are_never_outdated() -> list[Any]:
    return [patch.object(MemoryJournal, "_outdated", lambda self, append: None)]


def _nothing_is_rolled_back() -> list[Any]:
    def restored(self: Rollback, *, has_failed: bool) -> bool:
        if has_failed:
            return False
        self._entity.sequence = self.version
        return True

    return [patch.object(Rollback, "restore", restored)]


def _promises_rest_on_unstored_events() -> list[Any]:
    run_when_ready = Participant._run_when_ready

    def run(self: Participant) -> None:
        entity = self._entity
        if entity.gate.answers and self._call.progress == "queued" and entity.services.features.is_on("transactions"):
            self._run()
        else:
            run_when_ready(self)

    return [patch.object(Participant, "_run_when_ready", run)]


def _doubt_counts_as_an_abort() -> list[Any]:
    hop_failed = Participant._hop_failed

    def failed(self: Participant, *args: Any) -> None:
        with patch.object(Shard, "raise_epoch", lambda self, above: None):
            hop_failed(self, *args)

    return [patch.object(Participant, "_hop_failed", failed)]


def _let_go(participant: Participant) -> None:
    entity = participant._entity
    entity.held = None
    participant._holds.remove(entity)
    entity.services.loop.call_soon(entity.handle_waiting)


def _writers_hold_nothing() -> list[Any]:
    send_on = Participant._send_on

    def sent_on(self: Participant, *args: Any) -> None:
        send_on(self, *args)
        if self._call.handler.kind.writes:
            _let_go(self)

    return [patch.object(Participant, "_send_on", sent_on)]


def _readers_keep_no_writer_out() -> list[Any]:
    return [patch("actorkit.transactions.holds._Readers.holds_back", lambda self, entity, call: False)]


def _snapshots_need_no_lease() -> list[Any]:
    def without_lease(method: Callable[..., None]) -> Callable[..., None]:
        def patched(self: Participant, *args: Any) -> None:
            if self._call.handler.kind.writes:
                method(self, *args)
            else:
                with patch.object(Shard, "lease_is_valid", lambda self: True):
                    method(self, *args)

        return patched

    return [patch.object(each, "_abort", without_lease(each._abort)) for each in (Participant, Reader)]


def _reads_are_not_checked() -> list[Any]:
    run_request = Work._run_request

    def ran(self: Work, request: Any) -> Any:
        error = run_request(self, request)
        if isinstance(error, Stale):
            return None
        return error

    return [patch.object(Work, "_run_request", ran)]


def _nothing_is_sent_back() -> list[Any]:
    return [patch.object(Holds, "_tick", lambda self: None)]


def _again_and_again(kind: str, every_s: float, lasts_s: float) -> tuple[Fault, ...]:
    return tuple(Fault(kind, every_s * n, lasts_s, intensity=1.0) for n in range(1, 9))


BANK_SWITCHES: tuple[BankSwitch, ...] = (
    BankSwitch(
        "roll-forward",
        "a shard's new owner does not store its promises",
        _promises_are_left_behind,
        _again_and_again("write_errors", 0.1, 0.02),
        replace(_BRIEF, seconds=0.8),
    ),
    BankSwitch(
        "epoch of promises",
        "the journal commits a promise of an old epoch",
        _promises_are_never_outdated,
        # A hop that is late does not run, so the commit itself must be late.
        (Fault("late_appends", 0.1, 0.5, intensity=1.0),),
        _SPREAD,
    ),
    BankSwitch("rollback", "an aborted transaction leaves its changes in memory", _nothing_is_rolled_back),
    BankSwitch(
        "empty gate",
        "an entity makes a promise before its earlier events are stored",
        _promises_rest_on_unstored_events,
        _again_and_again("disk_full", 0.1, 0.005),
        replace(_BRIEF, seconds=0.8),
    ),
    BankSwitch(
        "epoch of a holder in doubt",
        "a held entity without an answer rolls back, and keeps its epoch",
        _doubt_counts_as_an_abort,
        _PAUSE,
        _SPREAD,
    ),
    BankSwitch(
        "hold",
        "a held entity handles other calls before its transaction is decided",
        _writers_hold_nothing,
    ),
    BankSwitch(
        "hold of a snapshot",
        "a snapshot releases each entity before it reads the next",
        _readers_keep_no_writer_out,
        load=replace(_BRIEF, auditors=4),
        finds="no serial order exists",
    ),
    BankSwitch(
        "lease of a snapshot",
        "a snapshot is answered without a valid lease",
        _snapshots_need_no_lease,
        # The auditor's node keeps its states, and no write reaches it.
        (Fault("store_unreachable", 1.0, 9.0, "node-2", 1.0), Fault("member_partition", 0.9, 9.0, "node-2")),
        replace(
            _BRIEF,
            nodes=2,
            callers_nodes=1,
            accounts=6,
            seconds=10.0,
            think_max_s=0.5,
            clients=2,
            rush=0,
            auditors=2,
            audit_within_s=1.0,
        ),
        finds="fit none of the versions",
    ),
    BankSwitch(
        "deadlock avoidance",
        "a transaction may wait for one that takes its entities in another order",
        _nothing_is_sent_back,
        load=replace(_BRIEF, is_disordered=True),
        finds="[stall]",
    ),
    BankSwitch("check of a read", "a stale read of transact commits", _reads_are_not_checked, load=_DECIDING),
)
