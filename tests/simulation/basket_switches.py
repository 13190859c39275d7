"""The protections of convoys that a test turns off, one at a time, to see that the simulation notices."""

from typing import Any
from unittest.mock import patch

from msgspec.structs import replace

from actorkit.journal import batching
from actorkit.persistence.handling.deduplication import Deduplicator
from actorkit.sharding.shard import Shard
from actorkit.testing.simulation import Fault, FaultPlan
from actorkit.testing.simulation.search import attempt
from actorkit.testing.simulation.store import StoreSettings
from actorkit.testing.simulation.trial import Finding, Trial
from actorkit.transactions import convoy, convoy_participant, promises
from actorkit.transactions.convoy_participant import ConvoyParticipant, _ConvoyReader
from actorkit.transactions.coordinator import _Transaction
from actorkit.transactions.holds import _Readers
from actorkit.transactions.hops import again
from actorkit.transactions.promises import PromiseKeeper
from actorkit.transactions.work import Work
from tests.simulation.bank_switches import BankSwitch
from tests.simulation.baskets import BASKETS, BRIEF, CHECKOUTS
from tests.support.tuning import tuned

__all__ = ["BASKET_SWITCHES", "WRITE_ERRORS", "BasketSwitch"]

_NODES = ("node-1", "node-2", "node-3")
_SLOW = replace(BRIEF, accounts=2, waves=0, lead_s=0.03, store=StoreSettings(sync_s=(0.04, 0.06)))
"""Most faults begin during a convoy's commit."""
_ANY = ""
"""The damage may also keep a checker from decoding a transaction."""


class BasketSwitch(BankSwitch):
    def findings(self, seed: int) -> list[Finding]:
        heal_at_s = max((fault.start_s + fault.duration_s for fault in self.faults), default=0.0)
        return list(attempt(BASKETS, Trial(seed, self.load, FaultPlan(self.faults, heal_at_s)), limit_s=0).findings)


def _within(cls: type, name: str, *inner: Any) -> list[Any]:
    """Return a patch under which ``patch.object(*inner)`` holds only while a method runs."""
    method = getattr(cls, name)

    def patched(*args: Any) -> Any:
        with patch.object(*inner):
            return method(*args)

    return [patch.object(cls, name, patched)]


def _resent_hops_run_again() -> list[Any]:
    start = ConvoyParticipant.start

    def started(self: ConvoyParticipant) -> None:
        self._call.attempt = 1
        start(self)

    return [patch.object(ConvoyParticipant, "start", started)]


def _doubts_count_as_aborts() -> list[Any]:
    return [patch.object(convoy_participant, "in_doubt", again)]


def _doubts_raise_no_epoch() -> list[Any]:
    return _within(ConvoyParticipant, "_resolve_doubt", Shard, "raise_epoch", lambda self, above: None)


def _undone_events_spoil_nothing() -> list[Any]:
    fate_of = convoy._fate_of
    return [patch.object(convoy, "_fate_of", lambda member, undone, *more: fate_of(member, set(), *more))]


def _all_keys_are_new() -> list[Any]:
    return [patch.object(Deduplicator, "check_members", lambda self, call, members: [True] * len(members))]


def _joined_appends_are_split() -> list[Any]:
    together = batching._must_commit_together

    def unless_joined(first: Any, second: Any) -> bool:
        return not second.is_joined and together(first, second)

    return [patch.object(batching, "_must_commit_together", unless_joined)]


def _only_the_first_append_is_recovered() -> list[Any]:
    bodies_in = promises._bodies_in
    return _within(PromiseKeeper, "_submit", promises, "_bodies_in", lambda body: bodies_in(body)[:1])


def _members_are_not_undone() -> list[Any]:
    def rolled_back(self: Work, later: object = ()) -> bool:
        self._entity.sequence = self.version
        return True

    return _within(ConvoyParticipant, "_undo", Work, "roll_back", rolled_back)


def _members_follow_nobody() -> list[Any]:
    return [patch.object(convoy._Order, "predecessors", lambda self, shares, checked: ())]


def _members_lose_their_checks() -> list[Any]:
    as_member = _Transaction.as_member

    def unchecked(*args: Any, **options: Any) -> convoy.ConvoyMember:
        return replace(as_member(*args, **options), expected={})

    return [patch.object(_Transaction, "as_member", unchecked)]


def _convoys_keep_no_writer_out() -> list[Any]:
    holds_back = _Readers.holds_back

    def unless_convoy(self: _Readers, *args: Any) -> bool:
        return not self.has_convoy and holds_back(self, *args)

    return [patch.object(_Readers, "holds_back", unless_convoy)]


def _doubts_of_readers_count_as_aborts() -> list[Any]:
    return [patch.object(_ConvoyReader, "_resolve_doubt", lambda self, _, *doubt: self._abort(again(*doubt)))]


WRITE_ERRORS = tuple(Fault("write_errors", 0.1 * n, 0.03, intensity=1.0) for n in range(1, 7))
_LOST_VERDICTS = tuple(Fault("member_partition", 6.0 * n, 2.7, _NODES[n % 3], 0.1) for n in range(1, 7))
"""A node gets hops, and its own messages are lost for longer than a hold, but not for a whole lease."""

BASKET_SWITCHES: tuple[BasketSwitch, ...] = (
    BasketSwitch(
        "resent hop", "a hop that may have run runs again", _resent_hops_run_again, _LOST_VERDICTS, _SLOW, _ANY
    ),
    BasketSwitch("doubt", "a doubt is passed on as an abort", _doubts_count_as_aborts, _LOST_VERDICTS, _SLOW, _ANY),
    BasketSwitch(
        "epoch in doubt", "a held entity in doubt keeps its epoch", _doubts_raise_no_epoch, _LOST_VERDICTS, _SLOW
    ),
    BasketSwitch(
        "next trip", "a member that has seen undone events is committed", _undone_events_spoil_nothing, load=BRIEF
    ),
    BasketSwitch("undo", "a member that a later entity rejects stays in memory", _members_are_not_undone, load=BRIEF),
    BasketSwitch("keys of members", "every member's key counts as new", _all_keys_are_new, load=BRIEF),
    BasketSwitch(
        "joined appends",
        "the writer puts an entity's appends into several commits",
        _joined_appends_are_split,
        WRITE_ERRORS,
        tuned(BRIEF, batch_max_appends=2),
    ),
    BasketSwitch(
        "whole row",
        "only the first append of a promise is recovered",
        _only_the_first_append_is_recovered,
        WRITE_ERRORS,
        BRIEF,
    ),
    BasketSwitch(
        "order of members",
        "a record names no member that it follows",
        _members_follow_nobody,
        load=BRIEF,
        finds="[projection]",
    ),
    BasketSwitch("checks of members", "a stale read of a member commits", _members_lose_their_checks, load=CHECKOUTS),
    BasketSwitch(
        "shared hold",
        "an entity that a convoy has checked lets writers in before the verdict",
        _convoys_keep_no_writer_out,
        load=replace(CHECKOUTS, rush=0, accounts=4, waves=6, lead_s=0.005),
    ),
    BasketSwitch(
        "reader in doubt",
        "a shared entity without a verdict reports an abort",
        _doubts_of_readers_count_as_aborts,
        _LOST_VERDICTS,
        replace(_SLOW, rush=0, checkouts=8),
        _ANY,
    ),
)
