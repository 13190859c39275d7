"""A workload that repeats idempotency keys of every age, while key filters load, expire and overflow.

The window is seconds long, pages are tiny, and there is little room. Each mutation breaks one rule of the filter.
"""

from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from typing import Any
from unittest.mock import patch

from actorkit import ActorSystem, Event, PersistentActor, State, SystemSettings, applies, command
from actorkit.errors import CallError
from actorkit.journal.engine.checks import INT64_MAX
from actorkit.persistence.handling import key_reads
from actorkit.persistence.handling.key_filter import KeyFilter
from actorkit.persistence.handling.key_reads import KeyLoader
from actorkit.persistence.handling.keys import Keys
from actorkit.persistence.settings import PersistenceSettings
from actorkit.testing.simulation.faults import swarm
from actorkit.testing.simulation.node import NodeSettings
from actorkit.testing.simulation.randomness import stream
from actorkit.testing.simulation.store import StoreSettings
from actorkit.testing.simulation.world import World
from tests.persistence.kit import sent
from tests.support.tuning import tuned

WINDOW_US = 1_500_000
SECONDS = 8.0
_TALLIES = ("a", "b")
_FAULTS = ("crash", "leave", "pause", "wall_jump", "lost_messages", "member_partition", "stolen_shards")
_STORE_FAULTS = ("read_errors", "write_errors", "lost_store_answers", "late_appends")


class Marked(Event, name="marked"):
    pass


class Marks(State):
    count: int = 0

    @applies(Marked)
    def marked(self, event: Marked) -> None:
        self.count += 1


class Tally(PersistentActor[Marks, Marked], name="tally"):
    @command
    def mark(self) -> int:
        self.emit(Marked())
        return self.state.count

    @command
    def fail(self) -> None:
        raise RuntimeError("injected: the handler raises")


class KeyRun:
    """One run. ``findings`` has the kinds "repeated", "memory" and "run". ``did`` counts what happened."""

    def __init__(self, seed: int) -> None:
        random = self._random = stream(seed, "keys")
        self._settings = tuned(
            PersistenceSettings,
            keys_window_s=WINDOW_US / 1e6,
            keys_in_memory=random.choice([70, 1_000]),
            keys_of_all_max_bytes=random.choice([500, 10_000]),
            deadline_default_s=2.0,
        )
        names = [f"node-{number}" for number in range(1, random.randint(1, 2) + 1)]
        self.world = World(
            seed,
            NodeSettings(entities=[Tally], shards=2, system=SystemSettings(persistence=self._settings)),
            nodes=len(names),
            plan=swarm(seed, names, duration_s=SECONDS, kinds=_FAULTS + _STORE_FAULTS, share=0.15, each_max=1),
            store=StoreSettings(read_s=(0.000_1, 0.01), sync_s=(0.005, 0.06)),
        )
        self.world.allow_errors(r"entity\.handler_failed .*entity=tally/")
        self.findings: dict[str, str] = {}
        self.did: Counter[str] = Counter()
        self._keys: list[str] = []

    def run(self) -> KeyRun:
        give_up = KeyFilter.give_up

        def counted(key_filter: KeyFilter) -> None:
            self.did["gave up"] += 1
            give_up(key_filter)

        with patch.multiple(key_reads, _PAGE_KEYS=12), patch.object(KeyFilter, "give_up", counted):
            self.world.run(self._story)
        if problems := self.world.findings():
            self.findings["run"] = "; ".join(problems)
        return self

    async def _story(self, world: World) -> None:
        while world.loop.now_s < SECONDS:
            await world.sleep_until(world.loop.now_s + 0.02 * self._random.random())
            node = self._random.choice(world.nodes)
            if node.up and node.system is not None and node.system.ready is None:
                self._look(node.system)
                world.loop.start_in(node.process, self._call(node.system), name="caller")
        await world.healed()
        await world.sleep_until(world.loop.now_s + 3)
        for id in _TALLIES:
            self._audit(await world.stored.read_stream(f"tally/{id}", after=0, limit=10_000))

    def _key(self) -> str:
        """A key is the kind of its call, its tally and a number. Half are new, and the others of any age."""
        random = self._random
        if self._keys and random.random() < 0.5:
            return random.choice(self._keys[-random.choice([10, 100, 10_000]) :])
        kind = random.choices(["command", "fenced", "transaction", "fail"], weights=[30, 4, 2, 1])[0]
        self._keys.append(f"{kind} {random.choice(_TALLIES)} {len(self._keys)}")
        return self._keys[-1]

    async def _call(self, system: ActorSystem) -> None:
        key = self._key()
        kind, id, _ = key.split()
        tally, shard = system.get(Tally, id), system.region.shard_of(f"tally/{id}")
        with suppress(CallError):
            if kind == "command":
                await tally.mark.options(idempotency_key=key)()
            elif kind == "transaction":
                await system.atomically(*(system.get(Tally, each).mark() for each in _TALLIES), idempotency_key=key)
            elif kind == "fail":
                await tally.fail()
            elif shard.seems_owned():
                # As a workflow's step that may have run before.
                call: Any = tally.mark.options(idempotency_key=key)()
                call.fence = shard.number, shard.tenure
                await sent(system, call, attempt=2)

    def _look(self, system: ActorSystem) -> None:
        held_bytes = 0
        for entity in system.region.memory.here.values():
            if entity.gate.keys is not None:
                key_filter = entity.gate.keys.filter
                held_bytes += sum(map(len, key_filter._buckets or ()))
                self.did["loading"] += key_filter.cursor is not None
                self.did["loaded"] += 0 < key_filter.since_us < INT64_MAX
        counted_bytes = system.region.services.memory.keys_bytes
        if not held_bytes <= counted_bytes <= min(held_bytes * 5 // 4, self._settings.keys_of_all_max_bytes):
            self.findings["memory"] = f"the filters have {held_bytes} bytes, and {counted_bytes} are counted"

    def _audit(self, events: list[Any]) -> None:
        """No key acts twice, however late it comes again."""
        first_us: dict[str, int] = {}
        for event in events:
            if event.key in first_us:
                after_us = event.time_us - first_us[event.key]
                self.findings["repeated"] = f"{event.key!r} acted again on {event.stream} after {after_us} µs"
            first_us.setdefault(event.key, event.time_us)


# ---------------------------------------------------------------------------------------------------------- mutations


def _pending_keys_are_left_out() -> Any:
    count = KeyFilter.count_look_ups
    return patch.object(KeyFilter, "count_look_ups", lambda self, *given: count(self, *given[:-1], ()))


def _recording_begins_after_the_load() -> Any:
    remember = Keys.remember

    def remembered(self: Keys, *given: Any) -> None:
        key_filter = self.filter
        if key_filter.cursor is not None:
            self.filter = KeyFilter(key_filter._settings, key_filter._memory)
        remember(self, *given)
        self.filter = key_filter

    return patch.object(Keys, "remember", remembered)


def _loads_end_with_the_window() -> Any:
    return patch("actorkit.persistence.handling.key_filter.stored_or_archived_since", lambda time_us: max(time_us, 0))


def _one_page_is_loaded() -> Any:
    add = KeyLoader._add

    def added(self: KeyLoader, key_filter: KeyFilter, cursor: Any, page: Any, time_slice: Any) -> Any:
        return add(self, key_filter, cursor, page._replace(next=None), time_slice)

    return patch.object(KeyLoader, "_add", added)


def _a_full_filter_is_kept() -> Any:
    def kept(self: KeyFilter) -> None:
        """The keys that found no room are lost."""

    return patch.object(KeyFilter, "drop", kept)


def _loads_are_not_counted() -> Any:
    add_page = KeyFilter.add_page

    def added(self: KeyFilter, fingerprints: bytes) -> None:
        add_page(self, fingerprints)
        if self.size_bytes:
            self.size_bytes -= len(fingerprints)
            self._memory.keys_bytes -= len(fingerprints)

    return patch.object(KeyFilter, "add_page", added)


MUTATIONS: dict[str, tuple[Callable[[], Any], str]] = {
    "pending keys": (_pending_keys_are_left_out, "repeated"),
    "keys during a load": (_recording_begins_after_the_load, "repeated"),
    "old keys": (_loads_end_with_the_window, "repeated"),
    "all pages": (_one_page_is_loaded, "repeated"),
    "overflow": (_a_full_filter_is_kept, "repeated"),
    "counted loads": (_loads_are_not_counted, "memory"),
}
"""Each mutation's patch, and the kind of finding that it must cause."""
