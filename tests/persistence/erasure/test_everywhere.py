"""After an erasure, a marked value is in no table, log, backup, segment or write-ahead log, and replay still works."""

import asyncio
import base64
import subprocess
from compression import zstd
from datetime import UTC, datetime, timedelta

import pytest
import sqlalchemy as sa
import structlog
from click.testing import CliRunner

from actorkit import (
    ActorSystem,
    Event,
    HandlerFailed,
    PersistentActor,
    Rejected,
    Run,
    Sealed,
    State,
    SystemSettings,
    Vault,
    applies,
    command,
    dependency,
    inject,
    published,
    query,
    step,
    workflow,
)
from actorkit.cli.main import main
from actorkit.journal.archive import archive_journal
from actorkit.persistence.settings import PersistenceSettings
from actorkit.projection import Projections, Table, key, on

SECRET, CONTROL = "erase-me-4711@example.org", "not-sealed-4711"
SETTINGS = SystemSettings(persistence=PersistenceSettings(snapshot_every_events=1))


class ContactSet(Event):
    mail: Sealed[str]
    note: str


class Contact(State):
    mail: Sealed[str] | None = None

    @applies(ContactSet)
    def was_set(self, event: ContactSet) -> None:
        self.mail = event.mail


class ErasableContact(PersistentActor[Contact, ContactSet]):
    @command
    def set(self, mail: Sealed[str]) -> Sealed[str]:
        self.emit(ContactSet(mail, CONTROL))
        return mail

    @command
    def spread(self, mail: Sealed[str]) -> None:
        self.send(self.get(ErasableContact, "copy").set(mail))
        self.send(self.get(ErasableContact, "copy").reject(mail))
        self.remind("later", self.set(mail), after=timedelta(days=9))

    @command
    def reject(self, mail: Sealed[str]) -> None:
        raise Rejected(f"{mail} is taken.")

    @command
    def crash(self, mail: Sealed[str]) -> None:
        raise ValueError(mail)

    @query
    def mail(self) -> Sealed[str] | None:
        return self.state.mail

    @published
    def shown(self) -> Sealed[str] | None:
        return self.state.mail


class ErasableContacts(Table):
    id: str = key()
    mail: Sealed[str] | None = None

    @on(ContactSet)
    def was_set(self, event: ContactSet) -> None:
        self.mail = event.mail


@dependency
def erasure_vault() -> Vault:
    raise AssertionError("The test overrides it.")


@step
async def erasure_shout(mail: Sealed[str], vault: Vault = inject(erasure_vault)) -> Sealed[str]:
    return await vault.seal("ann", (await vault.open(mail)).upper())


@workflow
async def erasure_letter(run: Run, mail: Sealed[str]) -> Sealed[str]:
    loud = await erasure_shout(mail)
    await run.wait(str)
    return loud


def readable(*directories):
    """The bytes of every file, and of every zstd frame in it."""
    for file in (each for directory in directories for each in directory.rglob("*") if each.is_file()):
        try:
            data = file.read_bytes()
        except FileNotFoundError:  # The server has removed it meanwhile.
            continue
        yield file, data
        while "cold" in file.parts and (start := data.find(b"\x28\xb5\x2f\xfd")) >= 0:
            frame = zstd.ZstdDecompressor()
            yield file, frame.decompress(data[start:])
            data = frame.unused_data


@pytest.mark.parametrize("engine", ["sqlite", pytest.param("postgres", marks=pytest.mark.slow)])
async def test_a_marked_value_is_nowhere_after_its_erasure(engine, tmp_path, request):
    journal, reports, searched = f"sqlite:///{tmp_path}/journal.db", f"sqlite:///{tmp_path}/reports.db", [tmp_path]
    if engine == "postgres":
        server = request.getfixturevalue("postgres")
        schema = server.new_schema()
        journal, reports = f"{server.url}&schema={schema}", f"{server.url}&schema={server.new_schema()}"
        searched.append(server.data / "pg_wal")

    async def cli(*arguments):
        result = await asyncio.to_thread(CliRunner().invoke, main, [*arguments, "--journal", journal])
        assert result.exit_code == 0, result.output
        return result.output

    async with Vault(f"sqlite:///{tmp_path}/keys.db") as vault:
        options = {"shards": 1, "settings": SETTINGS, "dependencies": [erasure_vault.override(vault)]}
        with structlog.testing.capture_logs() as lines:
            async with (
                ActorSystem(journal, **options) as system,
                Projections(system, reports, [ErasableContacts]) as tables,
            ):
                ann, mail = system.get(ErasableContact, "ann"), await vault.seal("ann", SECRET)
                for _ in range(2):
                    assert await ann.set.options(idempotency_key="k")(await vault.seal("ann", SECRET)) == mail
                await ann.spread(mail)
                with pytest.raises(HandlerFailed):
                    await ann.crash(mail)
                run = system.get(erasure_letter, "r")
                await run.start(mail)
                async with asyncio.timeout(60):
                    while (await run.status()).phase != "waiting" or not await system.get(
                        ErasableContact, "copy"
                    ).mail():
                        await asyncio.sleep(0.01)
                await tables.reached(ErasableContacts, "ann")
                async with tables.engine.connect() as db:
                    stored = await db.scalar(sa.select(tables.table(ErasableContacts).c.mail).limit(1))
                assert await vault.open(Sealed(base64.b64decode(stored["__sealed__"]))) == SECRET
                later = datetime.now(UTC) + timedelta(days=5)
                await archive_journal(system.store, to=tmp_path / "cold", older_than=timedelta(days=2), now=later)
                await vault.erase("ann")
                if engine == "postgres":
                    dump = [server.programs / "pg_dump", "-n", schema, "-f", tmp_path / "backup.sql", server.url]
                    await asyncio.to_thread(subprocess.run, dump, check=True)
                else:
                    await cli("journal", "backup", str(tmp_path / "backup.db"))
                    # Read by another process: closing a file here would release this process's SQLite locks.
                    copy = ["cp", tmp_path / "journal.db-wal", tmp_path / "copy-of-wal"]
                    await asyncio.to_thread(subprocess.run, copy, check=True)
        history = await cli("history", "ErasableContact/ann", "--json")
        assert repr(mail) in history
        (tmp_path / "output").write_text(f"{lines} {history} {await cli('messages', 'list', '--json')}")

        files = list(readable(*searched))
        for form in (SECRET.encode(), SECRET.upper().encode(), SECRET.encode().hex().encode()):
            assert [file for file, data in files if form in data] == []
        control = [file for file, data in files if CONTROL.encode() in data]
        assert any("cold" in file.parts for file in control)
        assert any("wal" in file.name or "pg_wal" in file.parts for file in control)

        await cli("journal", "verify")
        async with ActorSystem(journal, **options) as system:
            assert (await system.state_at(ErasableContact, "ann", version=1)).state.mail == mail
            await system.get(erasure_letter, "r").signal("go")
            assert await vault.open(await system.get(erasure_letter, "r").result()) is None
