"""An entity, and ways to age, archive and read a journal."""

import asyncio
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta

from click.testing import CliRunner

from actorkit import ActorSystem, Event, PersistentActor, Rejected, State, applies, command, query
from actorkit.cli.main import main
from actorkit.clock import SystemClock
from actorkit.journal.archive import archive_journal
from actorkit.journal.records import Removal
from actorkit.journal.removal import gaps_of
from actorkit.journal.urls import journal_from_url

SHARDS = 2
AGE = timedelta(days=30)


class ArchiveJarFilled(Event):
    coins: int


class ArchiveJarState(State):
    coins: int = 0

    @applies(ArchiveJarFilled)
    def filled(self, event: ArchiveJarFilled) -> None:
        self.coins += event.coins


class ArchiveJar(PersistentActor[ArchiveJarState, ArchiveJarFilled]):
    @command
    def fill(self, coins: int) -> int:
        if coins < 0:
            raise Rejected("negative")
        self.emit(ArchiveJarFilled(coins))
        return self.state.coins

    @query
    def coins(self) -> int:
        return self.state.coins


JAR = ArchiveJar.entity_type.name


class LastYear(SystemClock):
    def wall_us(self):
        return super().wall_us() - 365 * 86_400_000_000


async def fill_last_year(url, jars=("a", "b", "c"), times=10):
    """Fills each jar with 1, 2, ... coins."""
    async with ActorSystem(url, shards=SHARDS, clock=LastYear()) as system:
        for coins in range(1, times + 1):
            for jar in jars:
                await system.get(ArchiveJar, jar).fill(coins)


@asynccontextmanager
async def opened(url):
    store = journal_from_url(url)
    await store.open(None)
    try:
        yield store
    finally:
        await store.close()


async def archive(url, to, **options):
    """Archives through a store of its own, as another process would."""
    async with opened(url) as store:
        return await archive_journal(store, to=to, older_than=AGE, **options)


async def archive_until(store, to, time_us):
    return await archive_journal(store, to=to, older_than=AGE, now=datetime.fromtimestamp(time_us / 1e6, UTC) + AGE)


async def everything(store):
    return [record for shard in range(store.shards) for record in await store.read_log(shard, after=0, limit=10**6)]


async def in_database(store):
    read = store.archive.index.read_log
    return [record for shard in range(store.shards) for record in await read(shard, after=0, limit=10**6)]


def segment_files(directory):
    return sorted(directory.glob("*/0*"))


async def actorkit(*arguments, exit_code=0):
    result = await asyncio.to_thread(CliRunner().invoke, main, list(map(str, arguments)))
    assert result.exit_code == exit_code, result.output
    return result


async def remove(store, stream, *, shard=0, before=None):
    """Removes a stream as retention does: its events before a sequence, or all of it."""
    events = await store.read_stream(stream, after=0, limit=10_000)
    records = [event for event in events if before is None or event.sequence < before]
    if before is None:
        records += await store.read_outcomes(stream, after=0, before=10_000, limit=10_000)
    if events and records:
        await store.use_feature("retention")
        until, epoch = max(each.sequence for each in records), (await store.status([shard]))[0].epoch
        removal = Removal(shard, epoch, stream, events[-1].position, gaps_of(records), until, whole=before is None)
        assert await store.remove_records([removal]) == [True]
