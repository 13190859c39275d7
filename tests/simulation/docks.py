"""A workload whose old events ``keep`` removes, under faults, while some stored states come from other code.

Each mutation breaks one reason why no event goes too early.
"""

from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from typing import Any
from unittest.mock import patch

from actorkit import ActorSystem, Event, PersistentActor, State, SystemSettings, applies, command, field
from actorkit.errors import CallError
from actorkit.journal.records import STORED_STATE_TYPE, Removal
from actorkit.persistence.declaration import entity_type_of
from actorkit.persistence.handling import stored_states
from actorkit.persistence.recovering.recovery import Recovery, recover
from actorkit.persistence.settings import PersistenceSettings
from actorkit.sharding.retention import old_events, trimming
from actorkit.sharding.retention.old_events import EventSweeper
from actorkit.sharding.retention.trimming import Trimmer
from actorkit.testing.simulation.faults import swarm
from actorkit.testing.simulation.node import NodeSettings
from actorkit.testing.simulation.process import WALL_START_US
from actorkit.testing.simulation.randomness import stream
from actorkit.testing.simulation.store import StoreSettings
from actorkit.testing.simulation.world import World

KEEP_S = 8
SECONDS = 24.0
_DOCKS = ("a", "b", "c")
_FAULTS = ("crash", "leave", "pause", "lost_messages", "member_partition", "stolen_shards")
_STORE_FAULTS = ("read_errors", "write_errors", "lost_store_answers", "late_appends")


class Docked(Event, name="docked"):
    number: int


class Numbers(State):
    seen: list[int] = field(default_factory=list)

    @applies(Docked)
    def docked(self, event: Docked) -> None:
        self.seen.append(event.number)


class SimulatedDock(PersistentActor[Numbers, Docked], name="dock", keep=timedelta(seconds=KEEP_S)):
    @command
    def dock(self, number: int) -> None:
        self.emit(Docked(number))


class DockRun:
    """One run. ``findings`` has the kinds "early", "state", "late" and "run". ``did`` counts what happened."""

    def __init__(self, seed: int) -> None:
        random = self._random = stream(seed, "docks")
        settings = PersistenceSettings(keys_window_s=1.0, clocks_differ_max_s=1.0, deadline_default_s=2.0)
        names = [f"node-{number}" for number in range(1, random.randint(1, 2) + 1)]
        self.world = World(
            seed,
            NodeSettings(entities=[SimulatedDock], shards=2, system=SystemSettings(persistence=settings)),
            nodes=len(names),
            plan=swarm(seed, names, duration_s=SECONDS, kinds=_FAULTS + _STORE_FAULTS, share=0.3, each_max=2),
            store=StoreSettings(read_s=(0.000_1, 0.01), sync_s=(0.005, 0.06)),
        )
        self.findings: dict[str, str] = {}
        self.did: Counter[str] = Counter()
        self._calls = 0
        self._acknowledged: dict[str, set[int]] = {id: set() for id in _DOCKS}
        self._seen: dict[str, list[int]] = {id: [] for id in _DOCKS}
        self._times_us: dict[tuple[str, int], int] = {}
        """The time of each event, by dock and version."""

    def run(self) -> DockRun:
        store_state = stored_states.STORE_STATE.invoke

        def by_any_code(actor: Any) -> Any:
            """Some states are stored as another release would have computed them."""
            if self.world.loop.now_s > SECONDS or self._random.random() > 0.3:
                return store_state(actor)
            self.did["other code"] += 1
            actor.state.seen.append(-1)
            try:
                return store_state(actor)
            finally:
                actor.state.seen.pop()

        handler = stored_states.STORE_STATE
        other = type(handler)(handler.kind, handler.signature, handler.name, by_any_code, is_housekeeping=True)
        with patch.object(trimming, "_EVENTS_AT_ONCE", 2), patch.object(old_events, "STORE_STATE", other):
            self.world.run(self._story)
        if problems := self.world.findings():
            self.findings["run"] = "; ".join(problems)
        return self

    async def _story(self, world: World) -> None:
        while world.loop.now_s < SECONDS:
            await world.sleep_until(world.loop.now_s + 0.2 * self._random.random())
            node = self._random.choice(world.nodes)
            if node.up and node.system is not None and node.system.ready is None:
                world.loop.start_in(node.process, self._call(node.system), name="caller")
            await self._audit(world)
        await world.healed()
        until_s = world.loop.now_s + 6 * KEEP_S
        while await self._audit(world) and world.loop.now_s < until_s:
            await world.sleep_until(world.loop.now_s + 0.5)
        if left := await self._audit(world):
            self.findings["late"] = f"{left} events stay"

    async def _call(self, system: ActorSystem) -> None:
        self._calls += 1
        number = self._calls
        id = self._random.choice(_DOCKS)
        with suppress(CallError):
            await system.get(SimulatedDock, id).dock(number)
            self._acknowledged[id].add(number)

    async def _audit(self, world: World) -> int:
        """Check the journal as a node would find it after a crash. Return the number of events that it has."""
        left = 0
        for id in _DOCKS:
            records = await world.stored.read_stream(f"dock/{id}", after=0, limit=10_000)
            now_s = world.loop.now_s
            if not records:
                continue
            for record in records:
                self._times_us[id, record.sequence] = record.time_us
                left += record.type != STORED_STATE_TYPE
            self.did["removed"] += records[0].sequence > 1
            self.did["in mid-removal"] += records[0].sequence > 1 and records[0].type != STORED_STATE_TYPE
            age_s = now_s - (self._times_us.get((id, records[0].sequence - 1), 0) - WALL_START_US) / 1e6
            if age_s < KEEP_S:
                self.findings["early"] = f"event {records[0].sequence - 1} of {id} is gone"
            acknowledged = set(self._acknowledged[id])
            start = Recovery(Numbers())
            seen = (
                await recover(world.stored, entity_type_of(SimulatedDock), f"dock/{id}", page_events=5, start=start)
            ).state.seen
            is_continued = seen[: len(self._seen[id])] == self._seen[id]
            if not is_continued or not acknowledged <= set(seen) or len(set(seen)) < len(seen):
                self.findings["state"] = f"{id} had {self._seen[id]}, and has {seen}"
            self._seen[id] = seen
        return left


# ---------------------------------------------------------------------------------------------------------- mutations


def _events_go_after_a_second() -> Any:
    return patch("actorkit.sharding.retention.old_events.kept_for", lambda *_: timedelta(seconds=1))


def _any_state_replaces_events() -> Any:
    async def equals(*_: Any) -> bool:
        return True

    return patch.object(EventSweeper, "_equals_replay", equals)


def _the_start_moves_only_at_the_end() -> Any:
    select = Trimmer.next_before_state

    async def selected(self: Trimmer, epoch: int, state: Any, chosen: Any) -> Removal | None:
        removal = await select(self, epoch, state, chosen)
        if removal is None or state.stream not in chosen:
            return removal
        return removal._replace(until=chosen[state.stream].events[-1].sequence)

    return patch.object(Trimmer, "next_before_state", selected)


MUTATIONS: dict[str, tuple[Callable[[], Any], str]] = {
    "age": (_events_go_after_a_second, "early"),
    "comparison": (_any_state_replaces_events, "state"),
    "start": (_the_start_moves_only_at_the_end, "state"),
}
"""Each mutation's patch, and the kind of finding that it must cause."""
