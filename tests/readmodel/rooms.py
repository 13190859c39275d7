"""Rooms with a view, in several releases, and helpers that start a node cold and look at its checkpoints."""

import asyncio
import os
from contextlib import asynccontextmanager
from datetime import timedelta
from unittest.mock import patch

from actorkit import ActorSystem, Event, PersistentActor, State, applies, command, published
from actorkit.clock import SystemClock
from actorkit.readmodel.recovery.checkpoint_rows import CheckpointRows, decode_slice, stream_of
from actorkit.readmodel.replaying.journal_reader import JournalReader
from tests.readmodel.shop import every

IDS = [f"r{number}" for number in range(100)]
KEEP = timedelta(seconds=30)


class RoomBooked(Event):
    pass


class Nights(State):
    booked: int = 0

    @applies(RoomBooked)
    def book(self, event: RoomBooked) -> None:
        self.booked += 1


def setting(name):
    return os.environ.get(name)


class RoomWithoutView(PersistentActor[Nights, RoomBooked], name="room", keep_deleted=KEEP):
    @command
    def book(self, nights: int) -> None:
        for _ in range(nights):
            self.emit(RoomBooked())

    @command
    def close(self) -> None:
        self.delete()


class Room(RoomWithoutView, name="room", keep_deleted=KEEP):
    extra = 0

    @published
    def booked(self) -> int:
        return self.state.booked + self.extra


class RoomWithoutTwo(RoomWithoutView, name="room", keep_deleted=KEEP):
    @published
    def booked(self) -> int:
        if self.state.booked == 2:
            raise ValueError("two nights")
        return self.state.booked


class RoomWithSetting(RoomWithoutView, name="room", keep_deleted=KEEP):
    @published
    def booked(self) -> int | None:
        extra = setting(f"EXTRA_{self.entity_id}") or "0"
        return self.state.booked + int(extra) or None


class RoomInTenths(RoomWithoutView, name="room", keep_deleted=KEEP):
    @published
    def booked(self) -> int:
        return 10 * self.state.booked


async def book(system, ids, nights=1, program=Room):
    await asyncio.gather(*(system.get(program, id).book.options(deadline_s=60)(nights) for id in ids))


def booked(system, program=Room):
    return {id: entry.value for id, entry in system.view(program.booked).items().items()}


def counting_replays():
    return patch.object(JournalReader, "_publish", autospec=True, side_effect=JournalReader._publish)


@asynccontextmanager
async def started(journal, program=Room, **options):
    """Yield a ready node, and the number of entities that its start has replayed."""
    with counting_replays() as replays:
        async with ActorSystem(journal, entities=[program], operations="", **options) as system:
            await every(lambda: system.ready is None, 0.01)
            yield system, replays.call_count


async def stored_streams(system):
    rows = CheckpointRows(system.store, SystemClock())
    checkpoints = [await rows.load(shard) for shard in range(system.store.shards)]
    return {stream_of(key) for each in checkpoints if each for data in each.slices for key in decode_slice(data)}
