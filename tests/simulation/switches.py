"""The checkers are checked: protections that a test turns off, one at a time, to see that the simulation notices.

Each switch says what it turns off and which faults make that matter; its plans are biased to these kinds, and drawn
from the seed like any other. Three are settings of the simulated store; the others replace a method of the product.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple
from unittest.mock import patch

import msgspec

from actorkit.journal.batching import Batching
from actorkit.journal.memory import MemoryJournal
from actorkit.persistence.extension.fencing import FenceChecks
from actorkit.persistence.handling.keys import Keys
from actorkit.persistence.handling.output_gate import Answer, OutputGate
from actorkit.persistence.handling.resent_calls import ResentCalls
from actorkit.sharding.entities import Entities
from actorkit.sharding.region import Region
from actorkit.sharding.shard import Shard
from actorkit.testing.simulation.search import attempt
from actorkit.testing.simulation.store import StoreSettings
from actorkit.testing.simulation.trial import Finding
from actorkit.workflow.function.execution import FunctionExecution
from tests.simulation.trials import CapacitySimulation, Load

__all__ = ["SWITCHES", "Switch", "seeds_needed"]

Patches = Callable[[], list[Any]]


class Switch(NamedTuple):
    """One protection."""

    name: str
    turns_off: str
    kinds: tuple[str, ...]
    """The faults that its plans are made of."""
    nodes: int
    finds: frozenset[str]
    """Findings of these kinds count: what it is there to prevent."""
    patches: Patches = list
    store: StoreSettings = StoreSettings()
    share: float = 0.66
    """How likely each kind is to be in a plan: two thirds of them are, since there are few."""
    lasts_min_s: float = 0.0
    heals_after_s: float | None = None
    load: Load = Load()

    @property
    def simulation(self) -> CapacitySimulation:
        """The trials under the switch."""
        return self._simulation(self.store)

    @property
    def protected(self) -> CapacitySimulation:
        """The same trials on a store that neglects nothing."""
        return self._simulation(StoreSettings())

    def _simulation(self, store: StoreSettings) -> CapacitySimulation:
        load = msgspec.structs.replace(self.load, store=store)
        return CapacitySimulation(
            kinds=self.kinds,
            share=self.share,
            nodes=self.nodes,
            load=load,
            lasts_min_s=self.lasts_min_s,
            heals_after_s=self.heals_after_s,
        )

    @contextmanager
    def off(self) -> Iterator[None]:
        """Within, it is turned off."""
        begun = list(self.patches())
        try:
            for each in begun:
                each.start()
            yield
        finally:
            for each in reversed(begun):
                each.stop()


def _answers_leave_at_once() -> list[Any]:
    commit = OutputGate.commit

    def committed(self: OutputGate, answer: Answer) -> None:
        self.send(answer)
        # The outputs must not leave a second time.
        answer.views, answer.snapshot = (), None
        commit(self, answer)

    def answered(self: OutputGate, call: Any, reply: Any, error: Any, sequence: int, size_bytes: int = 0) -> None:
        self.send(Answer(call, reply, error, sequence))

    return [patch.object(OutputGate, "commit", committed), patch.object(OutputGate, "answer_from_memory", answered)]


def _nothing_was_done_before() -> list[Any]:
    return [patch.object(Keys, "recall", lambda self, call, key: "new")]


def _messages_are_always_owed() -> list[Any]:
    settle = MemoryJournal._settle

    def settled(self: MemoryJournal, append: Any, settles: Any) -> bool:
        settle(self, append, settles)
        return True

    async def owed(self: ResentCalls, waiting: Any) -> None:
        self._deliveries = {waiting[0]}

    return [patch.object(MemoryJournal, "_settle", settled), patch.object(ResentCalls, "_find_deliveries", owed)]


def _every_lease_is_valid() -> list[Any]:
    return [patch.object(Shard, "lease_is_valid", lambda self: True)]


def _epochs_are_not_raised() -> list[Any]:
    return [patch.object(Shard, "raise_epoch", lambda self, above: None)]


def _gates_keep_their_calls() -> list[Any]:
    append_failed = OutputGate.append_failed

    def failed(self: OutputGate, answer: Answer, result: Any) -> None:
        self.owns_calls = True
        append_failed(self, answer, result)

    return [patch.object(OutputGate, "append_failed", failed)]


def _shards_are_given_up_at_once() -> list[Any]:
    evict = Region.evict

    def evicted(self: Region, shard: Shard) -> None:
        def submit(call: Any) -> None:
            self.routing.submit(shard, call)
            self.router.carry_out()

        back: list[Any] = []
        with patch.object(self.routing, "submit", lambda shard, call: back.append(call)):
            evict(self, shard)
        for number, call in enumerate(reversed(back)):
            self._loop.call_later(1.0 + number / 1000, submit, call)

    return [patch.object(Entities, "is_quiet", lambda self, shard: True), patch.object(Region, "evict", evicted)]


def _commits_share_shards() -> list[Any]:
    choose = Batching.choose

    def chosen(self: Batching, queue: Any, sizes_bytes: Any, busy: Any, splits: bool) -> list[int]:
        return choose(self, queue, sizes_bytes, set(), splits)

    return [patch.object(Batching, "choose", chosen)]


def _the_clock_may_be_read_at_any_time() -> list[Any]:
    return [patch.object(FunctionExecution, "look_at_clock", lambda self: None)]


def _outcomes_come_in_one_order() -> list[Any]:
    return [patch.object(FunctionExecution, "_waits_for_more", lambda self: False)]


def _undos_are_noted_afterwards() -> list[Any]:
    do = FunctionExecution.do

    async def done(self: FunctionExecution, call: Any, undo: Any) -> Any:
        try:
            return await do(self, call, undo)
        except BaseException:
            self.compensations.stack = [each for each in self.compensations.stack if each.by is not undo]
            raise

    return [patch.object(FunctionExecution, "do", done)]


def _every_step_is_believed() -> list[Any]:
    admit = FenceChecks.admit

    def admitted(self: FenceChecks, call: Any, receiver: Any) -> bool:
        return call.key is not None or admit(self, call, receiver)

    return [patch.object(FenceChecks, "admit", admitted)]


_ANSWERS = frozenset({"A", "B", "C", "D", "F", "G", "I", "P2", "P3", "P10", "E"})
_OWNERS = ("stolen_shards", "pause", "suspend", "late_appends", "store_unreachable", "slow_disk")
_MEMBERS = ("pause", "suspend", "late_appends", "store_unreachable", "slow_disk", "partition", "one_way_partition")
"""No shards are stolen: members take over from each other, because one is paused, or cut off from the others only, or
from the store only."""
_DEATHS = ("crash", "crash_at_step", "slow_disk")
_TRANSFERS = Load(operations=1, hazards=0, errands=0, readers=0, transfers=30, runs_max=30)

SWITCHES: tuple[Switch, ...] = (
    Switch(
        "epoch fence",
        "the journal accepts writes under an old epoch",
        _OWNERS,
        2,
        _ANSWERS,
        store=StoreSettings(fence=False),
    ),
    Switch(
        "epoch fence where no shard is stolen",
        "the same, when shards move only because a node was paused or cut off",
        _MEMBERS,
        3,
        _ANSWERS,
        store=StoreSettings(fence=False),
        # Longer than a lease lasts.
        lasts_min_s=4.0,
    ),
    Switch(
        "expected sequence",
        "the journal accepts writes with a wrong sequence number",
        (*_OWNERS, "write_errors", "lost_store_answers"),
        2,
        _ANSWERS,
        store=StoreSettings(expect=False),
    ),
    Switch(
        "sync",
        "the journal acknowledges writes that a crash can lose",
        ("store_crash", "machine_crash", "crash_in_snapshot"),
        1,
        _ANSWERS,
        store=StoreSettings(sync=False),
    ),
    Switch(
        "output gate",
        "replies leave before their events are stored",
        ("crash", "store_crash", "write_errors", "lost_store_answers", "refused_payloads", "slow_disk"),
        1,
        _ANSWERS,
        _answers_leave_at_once,
    ),
    Switch(
        "deduplication",
        "idempotency keys and command ids are never found again",
        ("lost_messages", "repeated_requests", "lost_store_answers", "crash", "partition"),
        1,
        _ANSWERS,
        _nothing_was_done_before,
    ),
    Switch(
        "settlement of messages",
        "messages and reminders are handled even if they have left the outbox",
        ("crash", "store_crash", "lost_store_answers", "late_appends", "pause", "slow_disk"),
        1,
        frozenset({"P14"}),
        _messages_are_always_owed,
        load=Load(hazards=0, errands=30),
    ),
    Switch(
        "lease of answers from memory",
        "queries and rejections are answered without a valid lease",
        ("store_unreachable", "pause", "suspend"),
        2,
        _ANSWERS,
        _every_lease_is_valid,
        # Clients go to the other node after their deadline; only then is anything stale.
        lasts_min_s=9.0,
        heals_after_s=30.0,
        load=Load(operations=300, hazards=0, readers=4),
    ),
    Switch(
        "raising the epoch in doubt",
        "an unanswered write is assumed lost while it can still arrive",
        ("late_appends",),
        1,
        _ANSWERS,
        _epochs_are_not_raised,
        share=1.0,
        lasts_min_s=4.0,
        # So that what is late arrives before the end.
        heals_after_s=30.0,
        load=Load(pools=10, capacity=2, hazards=0),
    ),
    Switch(
        "late results",
        "the result of an earlier append marks a call as not executed, although the call has run again",
        ("slow_appends", "write_errors", "lost_store_answers"),
        1,
        frozenset({"P10"}),
        _gates_keep_their_calls,
        share=1.0,
        lasts_min_s=10.0,
        heals_after_s=10.0,
        load=Load(operations=1, hazards=0, errands=0, transfers=0, readers=0, hurried=150),
    ),
    Switch(
        "hand-off order",
        "a shard is released before its calls have ended, so they reach the next owner out of order",
        ("leave", "slow_disk"),
        3,
        frozenset({"P4"}),
        _shards_are_given_up_at_once,
        lasts_min_s=2.0,
        load=Load(operations=30, hazards=1, errands=0, streams=2),
    ),
    Switch(
        "one commit per shard",
        "two commits in flight may share a shard, so that the later one can be stored first",
        ("slow_appends", "write_errors"),
        1,
        _ANSWERS,
        _commits_share_shards,
        share=1.0,
        lasts_min_s=4.0,
    ),
    Switch(
        "clock of workflows",
        "a step begins before the time that the workflow function has read is stored",
        _DEATHS,
        1,
        frozenset({"P15"}),
        _the_clock_may_be_read_at_any_time,
        share=1.0,
        heals_after_s=10.0,
        load=_TRANSFERS,
    ),
    Switch(
        "order of outcomes",
        "a step begins before the order of earlier outcomes is stored",
        _DEATHS,
        1,
        frozenset({"P15"}),
        _outcomes_come_in_one_order,
        share=1.0,
        heals_after_s=10.0,
        load=_TRANSFERS,
    ),
    Switch(
        "undo first",
        "a compensation is registered only after its step has succeeded",
        ("crash", "slow_disk"),
        1,
        frozenset({"P15"}),
        _undos_are_noted_afterwards,
        load=_TRANSFERS,
    ),
    Switch(
        "epoch of drivers",
        "entities accept steps from a node that has lost the run",
        ("leave", "slow_network"),
        3,
        frozenset({"P15"}),
        _every_step_is_believed,
        share=1.0,
        lasts_min_s=3.0,
        heals_after_s=10.0,
        load=_TRANSFERS,
    ),
)


def seeds_needed(switch: Switch, *, first: int, seeds_max: int) -> tuple[int, Finding] | None:
    """How many seeds it takes from ``first`` until something is found with the protection off, and what."""
    simulation = switch.simulation
    with switch.off():
        for number in range(seeds_max):
            trial = simulation.trial(first + number)
            found = attempt(simulation, msgspec.structs.replace(trial), limit_s=0).findings
            counting = [finding for finding in found if finding.kind in switch.finds]
            if counting:
                return number + 1, counting[0]
    return None
