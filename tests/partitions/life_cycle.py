"""What the tests of creating, moving and restoring partitions share. Each journal has one shard per partition."""

import asyncio
import subprocess
from contextlib import asynccontextmanager, suppress

from actorkit import Event, PersistentActor, State, applies, command, query
from actorkit._base.ids import shard_of
from actorkit.errors import JournalError
from actorkit.journal.postgres import PostgresJournal
from actorkit.journal.records import ANY, Append, Appended, Conflict
from tests.cli import kit
from tests.support.partitions import create_journal, schema_urls
from tests.support.waiting import until


class Moved(Event):
    cents: int


class Balance(State):
    cents: int = 0

    @applies(Moved)
    def moved(self, event: Moved) -> None:
        self.cents += event.cents


class Purse(PersistentActor[Balance, Moved]):
    @command
    def pay(self, to: str) -> None:
        self.emit(Moved(-1))
        self.send(self.get(Purse, to).receive())

    @command
    def receive(self) -> None:
        self.emit(Moved(1))

    @query
    def balance(self) -> int:
        return self.state.cents


def id_in(number, count=2):
    return next(str(n) for n in range(1_000) if shard_of(f"purse/{n}", count) == number)


def created(*servers, standby=False):
    """Create a journal with a partition on each server, and return the partitions' URLs."""
    urls = [schema_urls(server, 1)[0] for server in servers]
    create_journal(urls, shards=len(urls), standby=standby)
    return urls


def schema(url):
    return url.rpartition("schema=")[2]


def on(server, url):
    return f"{server.url}&schema={schema(url)}"


def in_new_database(server, urls):
    server.make_database(name := server.new_schema())
    return [url.replace("///postgres?", f"///{name}?") for url in urls]


def others(urls):
    return [f"--partition={url}" for url in urls[1:]]


async def succeeds(*arguments):
    result = await kit.command("journal", *map(str, arguments))
    assert result.exit_code == 0, (result.output, result.exception)
    return result.output


async def fails(*arguments):
    result = await kit.command("journal", *map(str, arguments))
    assert result.exit_code == 1, result.output
    assert isinstance(result.exception, SystemExit), result.exception
    return result.output


@asynccontextmanager
async def opened(url, **options):
    store = PostgresJournal(url, **options)
    await store.open(None)
    try:
        yield store
    finally:
        await store.close()


async def write(store, number, **what):
    """Store one record in a partition, and return its position."""
    await store.heartbeat("me", b"", joins=True)
    (lease,) = await store.acquire([number], owner="me")
    stream = f"purse/{id_in(number, store.shards)}"
    what = what or {"key": "k", "outcome": b"o"}

    async def attempt():
        # A message conflicts while its sender's partition is slow to answer.
        results = await store.append([Append(number, lease.epoch, stream, ANY, (), 1, b"", **what)])
        return [each for each in results if not isinstance(each, Conflict)]

    (result,) = await until(attempt)
    assert isinstance(result, Appended), result
    return result.position


async def eventually(call):
    async def attempt():
        with suppress(JournalError):
            return await call()

    return await until(attempt)


async def run(server, program, url, *arguments, text=None):
    line = [server.programs / program, "-d", url.partition("&schema=")[0], *arguments]
    done = await asyncio.to_thread(subprocess.run, line, input=text, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stdout


async def dump(server, url):
    return await run(server, "pg_dump", url, "-n", schema(url))


async def load(server, url, text):
    drop = f"DROP SCHEMA IF EXISTS {schema(url)} CASCADE;\n"
    await run(server, "psql", url, "-1", "-v", "ON_ERROR_STOP=1", "-f", "-", text=drop + text)
