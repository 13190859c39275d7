"""One node on a real database, which a test can kill at any write, back up and restore."""

import asyncio
import io
import shutil
from contextlib import suppress

import asyncpg

from actorkit import ActorSystem, SystemSettings
from actorkit.errors import JournalUnavailable
from actorkit.journal.sqlite.backup import back_up, restore
from actorkit.journal.urls import journal_from_url
from actorkit.persistence.settings import PersistenceSettings
from actorkit.sharding.settings import ShardingSettings
from tests.sharding.retention.kit import MovableClock, Notebook
from tests.support.tuning import tuned

SETTINGS = SystemSettings(
    persistence=tuned(PersistenceSettings, snapshot_every_events=3, recovery_page_events=4),
    sharding=ShardingSettings(drain_timeout_s=0.01),
)
_COUNTED = ("append", "remove_records", "use_feature")
_OTHER_WRITES = ("save_snapshot", "save_snapshots", "delete_snapshots", "heartbeat", "leave", "release", "acquire")


class Site:
    """A killed node writes nothing more, not even that it leaves. Its memory is lost."""

    def __init__(self, directory, postgres=None):
        self.directory, self.postgres, self.clock = directory, postgres, MovableClock()
        self.tables_file = directory / "tables.db"
        self.url = f"sqlite:///{directory}/journal.db"
        if postgres:
            self.schema = postgres.new_schema()
            self.url = f"{postgres.url}&schema={self.schema}"

    async def start(self):
        store = journal_from_url(self.url)
        await store.open(2)
        # This spares the wait for the dead node's lease.
        for member in await store.heartbeat("", b""):
            await store.leave(member.member)
        await store.close()
        self._death, self._dead = None, asyncio.Event()
        # Without this attribute, a patched save_snapshot would turn the groups off.
        store.save_snapshots = store.save_snapshots
        for name in (*_COUNTED, *_OTHER_WRITES):
            self._intercept(store, name, counts=name in _COUNTED)
        self.system = ActorSystem(store, entities=[Notebook], settings=SETTINGS, clock=self.clock, operations="")
        await self.system.start()
        await self.system.served()
        self.store = store
        for name in ("add", "purge"):
            self._intercept(store.archive.index, name, counts=True)

    def _intercept(self, target, name, *, counts):
        write, dead = getattr(target, name), self._dead

        async def intercepted(*args, **options):
            if counts and self._death is not None and not dead.is_set():
                writes, is_stored = self._death
                self._death = writes - 1, is_stored
                if writes == 0:
                    if is_stored:
                        await write(*args, **options)
                    dead.set()
            if dead.is_set():
                raise JournalUnavailable("the node was killed")
            return await write(*args, **options)

        setattr(target, name, intercepted)

    async def surely(self, work, death):
        """Does the work. ``death`` is the write at which the node dies, and whether that write is stored. The work is
        then repeated on a new node."""
        self._death = death
        working, dying = asyncio.ensure_future(work()), asyncio.ensure_future(self._dead.wait())
        async with asyncio.timeout(60):
            await asyncio.wait([working, dying], return_when=asyncio.FIRST_COMPLETED)
            self._death = None
            dying.cancel()
            if not self._dead.is_set():
                return working.result()
            working.cancel()
            await asyncio.gather(working, return_exceptions=True)
            await self.kill()
            await self.start()
            return await work()

    async def kill(self):
        self._dead.set()
        await self.system.stop()

    async def back_up(self):
        """Backs up the journal and the database of the projections. The node is stopped."""
        await self._copy_tables(self.tables_file, self.directory / "tables.bak")
        if self.postgres:
            await self._connected(self._dump)
        else:
            (self.directory / "backup.db").unlink(missing_ok=True)
            back_up(self.directory / "journal.db", self.directory / "backup.db", lambda *_: None)

    async def restore(self):
        await self._copy_tables(self.directory / "tables.bak", self.tables_file)
        if self.postgres:
            await self._connected(self._load)
        else:
            restore(self.directory / "journal.db", self.directory / "backup.db").unlink()

    async def _copy_tables(self, source, target):
        target.unlink(missing_ok=True)
        with suppress(FileNotFoundError):
            shutil.copy(source, target)

    async def _dump(self, connection):
        self._rows = {}
        for (table,) in await connection.fetch("SELECT tablename FROM pg_tables WHERE schemaname = $1", self.schema):
            self._rows[table] = io.BytesIO()
            await connection.copy_from_table(table, schema_name=self.schema, output=self._rows[table])

    async def _load(self, connection):
        await connection.execute(f"SET session_replication_role = replica; SET search_path = {self.schema}")
        for table, rows in self._rows.items():
            await connection.execute(f'DELETE FROM "{table}"')
            await connection.copy_to_table(table, source=io.BytesIO(rows.getvalue()))

    async def _connected(self, work):
        connection = await asyncpg.connect(self.postgres.url)
        try:
            async with connection.transaction():
                await work(connection)
        finally:
            await connection.close()
