"""An entity with an ordered projection, and a scribe that stores its transactions step by step, without a node."""

import sqlite3
from contextlib import closing
from datetime import timedelta
from itertools import count

import asyncpg
import msgspec
import sqlalchemy as sa

from actorkit import Event, PersistentActor, Rejected, State, applies, atomically, command
from actorkit._base.ids import shard_of
from actorkit.journal.memory import MemoryJournal
from actorkit.journal.records import Append, Appended, NewEvent, Promise, Removal
from actorkit.journal.removal import gaps_of
from actorkit.persistence.records import Metadata, encode_metadata, encode_outcome
from actorkit.projection import Cause, Projection, on
from actorkit.transactions.promises import committed, completed, encode_draft
from actorkit.transactions.records import Layout, Share, TransactionRecord, record_for


class Booked(Event, name="ledger.booked"):
    cents: int


class Cents(State):
    cents: int = 0

    @applies(Booked)
    def booked(self, event: Booked) -> None:
        self.cents += event.cents


class Pocket(PersistentActor[Cents, Booked], name="ledger.pocket", keep_deleted=timedelta(days=1)):
    @command
    def book(self, amounts: list[int]) -> None:
        self.emit(*map(Booked, amounts))

    @command
    def refuse(self) -> None:
        raise Rejected("no")

    @command
    def close(self) -> None:
        self.delete()


class Ledger(Projection, ordered=True):
    """One row for each event, numbered in the order in which they were applied."""

    rows = sa.Table(
        "ledger",
        sa.MetaData(),
        sa.Column("n", sa.Integer, primary_key=True),
        sa.Column("pocket", sa.Text),
        sa.Column("version", sa.Integer),
        sa.Column("cents", sa.Integer),
        sa.Column("tx", sa.Text),
    )
    fails_at = None

    @on(Booked)
    async def booked(self, event: Booked, cause: Cause, db) -> None:
        row = {"pocket": cause.entity, "version": cause.version, "cents": event.cents, "tx": cause.transaction}
        await db.execute(sa.insert(self.rows), row)
        if event.cents == self.fails_at:
            raise ValueError("broken")


def transfer(system, chance):
    """A payment with a fee, whose events add up to 0."""
    payer, payee = (system.get(Pocket, str(n)) for n in chance.sample(range(30), 2))
    cents = chance.randrange(2, 100)
    return atomically(payer.book([-cents, -1]), payee.book([cents]), system.get(Pocket, "fees").book([1]))


class WatchedJournal(MemoryJournal):
    """Counts the reads of projections and of ``verify``, and lets a test write before each."""

    reads = 0

    async def meanwhile(self):
        pass


def _watched(name):
    async def read(self, *arguments, **keywords):
        self.reads += 1
        await self.meanwhile()
        return await getattr(MemoryJournal, name)(self, *arguments, **keywords)

    return read


for _name in ("status", "read_log", "read_logs", "read_stream", "read_promises", "find_key"):
    setattr(WatchedJournal, _name, _watched(_name))


async def run_sql(url, script):
    """Run statements in a journal's or a projection's database, beside its users."""
    if url.startswith("sqlite"):
        with closing(sqlite3.connect(url.removeprefix("sqlite:///"), timeout=60)) as db:
            db.executescript(script)
        return
    server, _, schema = url.partition("&schema=")
    connection = await asyncpg.connect(server, server_settings={"search_path": schema or "public"})
    try:
        await connection.execute(script)
    finally:
        await connection.close()


def stream(id):
    return f"ledger.pocket/{id}"


class Scribe:
    """Owns all shards of an open store. A held pocket stores its share only when the test says so."""

    def __init__(self, store, layout):
        self.layout = layout
        self.width_max = 4
        self.trims = False
        self.store, self.held = store, {}
        self._versions, self._stamps = {}, count(1_000)
        self.order = []
        """The stamp of each event's command or transaction, its stream and its version, in causal order."""

    async def start(self):
        await self.store.use_feature("transactions")
        acquired = await self.store.acquire(range(self.store.shards), owner=await self._join())
        self._epochs = {each.shard: each.epoch for each in acquired}
        return self

    async def _join(self):
        await self.store.heartbeat("scribe", b"", joins=True)
        return "scribe"

    def _draft(self, id, amounts, command_id, key, stamp):
        name, shard = stream(id), shard_of(stream(id), self.store.shards)
        events = tuple(NewEvent(Booked.event_name, 1, msgspec.msgpack.encode({"cents": each})) for each in amounts)
        after = self._versions.get(name, 0)
        self._versions[name] = after + len(events)
        self.order += [(stamp, name, after + 1 + n) for n in range(len(events))]
        metadata, outcome = encode_metadata(Metadata(command_id, "book", stamp=stamp)), encode_outcome(b"", b"\xc0")
        return Append(shard, self._epochs[shard], name, after, events, stamp, metadata, key, outcome)

    async def _store(self, append):
        (result,) = await self.store.append([append])
        assert isinstance(result, Appended), result

    async def book(self, id, *amounts):
        stamp = next(self._stamps)
        await self._store(self._draft(id, amounts, f"c{stamp}", None, stamp))

    async def commit(self, **amounts):
        """Commit a transaction at the last of these pockets. The others are held."""
        stamp = next(self._stamps)
        id = f"tx:{stamp}"
        *drafts, last = [self._draft(pocket, some, id, id, stamp) for pocket, some in amounts.items()]
        shares = tuple(Share(each.stream, each.expected, len(each.events)) for each in (*drafts, last))
        record = TransactionRecord(id, shares, (), layout=self.layout)
        promises = [Promise(each.shard, each.epoch, each.stream, encode_draft(each)) for each in drafts]
        append = completed(last, record_for(record, len(drafts)), stamp=stamp, fulfils=False)
        await self._store(msgspec.structs.replace(append, promises=committed(promises, record, stamp)))
        self.held |= {each.stream.partition("/")[2]: (each, record_for(record, n)) for n, each in enumerate(drafts)}
        return id

    async def fulfil(self, *ids):
        """Store the shares of these held pockets, or of all."""
        for id in ids or list(self.held):
            draft, record = self.held.pop(id)
            await self._store(completed(draft, record, stamp=next(self._stamps), fulfils=True))

    async def remove(self, id, *, until=None):
        """Remove a pocket's records like retention: all of them, or the events up to a version."""
        name, shard = stream(id), shard_of(stream(id), self.store.shards)
        await self.store.use_feature("retention")
        log = await self.store.read_log(shard, after=0, limit=1 << 30)
        records = [each for each in log if each.stream == name]
        gone = records if until is None else [each for each in records if 0 < each.sequence <= until]
        if gone:
            last = self._versions[name] if until is None else until
            removal = Removal(shard, self._epochs[shard], name, records[-1].position, gaps_of(gone), last)
            assert await self.store.remove_records([removal._replace(whole=until is None)]) == [True]
        if until is None:
            self._versions.pop(name, None)

    async def trim(self, id):
        """Remove a pocket's events as ``keep_deleted`` does. A new last event stands for the deletion, which stays."""
        await self.book(id, 0)
        await self.remove(id, until=self._versions[stream(id)] - 1)

    async def anything(self, chance, *, removes=False):
        """Take one random step."""
        free, draw = [id for id in "abcdefgh" if id not in self.held], chance.random()
        if self.held and (draw < 0.5 or not free):
            await self.fulfil(chance.choice(list(self.held)))
        elif draw < 0.6:
            await self.book(chance.choice(free), *[1] * chance.randint(1, 3))
        elif draw < 0.66 and removes and self.trims:
            await self.trim(chance.choice(free))
        elif draw < 0.66 and removes:
            await self.remove(chance.choice(free))
        else:
            ids = chance.sample(free, chance.randint(1, min(self.width_max, len(free))))
            await self.commit(**{id: [1] * chance.choice([0, 1, 1, 2, 7]) for id in ids})


async def scribe_of(store, shards=4, layout=Layout.LISTING):
    await store.open(shards)
    return await Scribe(store, layout).start()


def interleave(scribe, chance, **options):
    """Make a scribe write between the reads of its ``WatchedJournal``. Return a function that ends that."""
    journal = scribe.store

    async def meanwhile():
        del journal.meanwhile
        for _ in range(chance.choice([0, 0, 1, 3])):
            await scribe.anything(chance, **options)
        journal.meanwhile = meanwhile

    journal.meanwhile = meanwhile
    return lambda: delattr(journal, "meanwhile")
