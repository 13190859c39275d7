"""Entities that take many events at once, and the check of what their restart costs."""

import asyncio
from collections import Counter

from actorkit import (
    ActorSystem,
    Event,
    PersistentActor,
    State,
    SystemSettings,
    applies,
    command,
    field,
    published,
    query,
)
from actorkit.cluster.settings import ClusterSettings
from actorkit.journal.settings import WriterSettings
from actorkit.persistence.handling.key_filter import LOAD_AFTER_LOOK_UPS
from actorkit.persistence.settings import PersistenceSettings
from actorkit.sharding.settings import ShardingSettings
from actorkit.testing.forwarding import ForwardingStore
from tests.support.tuning import tuned
from tests.support.waiting import until


class Noted(Event, name="tests.warm.noted"):
    text: str = ""


class Notes(State):
    count: int = 0
    texts: list[str] = field(default_factory=list)

    @applies(Noted)
    def noted(self, event: Noted) -> None:
        self.count += 1
        if event.text:
            self.texts.append(event.text)


class Diary(PersistentActor[Notes, Noted], name="tests.warm.diary"):
    @command
    def note(self, events: int = 1, text: str = "") -> int:
        self.emit(Noted(text), *[Noted()] * (events - 1))
        return self.state.count

    @command
    def burn(self) -> None:
        self.delete()

    @query
    def content(self) -> tuple[int, list[str]]:
        return self.state.count, self.state.texts


class ShownDiary(Diary, name="tests.warm.shown"):
    @published
    def size(self) -> int:
        return self.state.count


class Counting(ForwardingStore):
    """Counts the operations, and the keys that are looked up. Writes of snapshots wait for ``may_save``."""

    def __init__(self, inner):
        super().__init__(inner)
        self.calls = Counter()
        self.looked_up = 0
        self.may_save = asyncio.Event()
        self.may_save.set()

    async def _forward(self, method, /, *args, **options):
        name = method.rpartition(".")[2]
        if name == "load_snapshots" and args[0].startswith("actorkit.views"):
            name = "load a checkpoint"
        if name == "save_snapshot" and args[0].stream.startswith("actorkit.views"):
            name = "save a checkpoint"
        self.calls[name] += 1
        if name == "find_keys":
            self.looked_up += len(args[0])
        if name.startswith("save_snapshot"):
            await self.may_save.wait()
        return await super()._forward(method, *args, **options)


def node(store, entity=Diary, **persistence):
    settings = SystemSettings(
        persistence=tuned(PersistenceSettings, deadline_default_s=200, **persistence),
        sharding=ShardingSettings(shed_load=False),
        cluster=ClusterSettings(lease_s=60),
        # Without load shedding, a burst makes a commit of 400,000 events, which times out on a busy machine.
        writer=tuned(WriterSettings, batch_max_appends=1_000),
    )
    return ActorSystem(store, entities=[entity], settings=settings)


def for_all(system, entities, call, entity=Diary):
    return asyncio.gather(*(call(system.get(entity, str(number))) for number in range(entities)))


async def sequences(store, id="0"):
    return [each.sequence for each in await store.load_snapshots(f"tests.warm.diary/{id}")]


async def check_a_restart(store, entities):
    writing = Counting(store)
    async with node(writing) as system:
        await for_all(system, entities, lambda diary: diary.note.options(idempotency_key="old")(100))
        await for_all(system, entities, lambda diary: diary.note(5))
        # A stop waits only 2 s for snapshots, which a busy machine can exceed.
        await until(lambda: system.snapshots.is_idle, within_s=120)
        assert system.snapshots.saved == entities, (system.snapshots.saved, writing.calls)
    assert writing.calls["save_snapshot"] == 0
    assert writing.calls["save_snapshots"] <= 10 + entities // 100

    reading = Counting(store)
    async with node(reading) as system:
        await system.served()
        reading.calls.clear()
        assert await for_all(system, entities, lambda diary: diary.content()) == [(105, [])] * entities
        replayed = system.counters.events_replayed
        assert replayed == 6 * entities, f"{replayed} records, instead of each snapshot and five events"
        assert reading.calls["read_starts"] + reading.calls["read_tails"] <= 10 + entities // 40, reading.calls
        assert reading.calls["load_snapshots"] <= 36, f"more than the audit's sample: {reading.calls}"

        async def note_with_key(key):
            return await for_all(system, entities, lambda diary: diary.note.options(idempotency_key=key)())

        for number in range(LOAD_AFTER_LOOK_UPS):
            await note_with_key(f"new {number}")
        loaders = system.region.services.key_reads.loaders.all
        await until(lambda: not any(each.queue for each in loaders), within_s=120)
        assert reading.calls["read_fingerprints"] <= 10 + entities // 16
        await note_with_key("last")
        assert reading.looked_up == LOAD_AFTER_LOOK_UPS * entities
        repeats = for_all(system, entities, lambda diary: diary.note.options(idempotency_key="old")(100))
        assert await repeats == [100] * entities
