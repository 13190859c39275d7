"""Sealing, opening, erasing and restoring, on both engines."""

import asyncio
import json
import sqlite3
import tempfile
import traceback
from contextlib import closing
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from pathlib import Path
from uuid import uuid4

import asyncpg
import pytest
from click.testing import CliRunner
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic import BaseModel

from actorkit import Sealed, Vault
from actorkit._base.serialization.encoding import Encoding
from actorkit.cli.main import main
from actorkit.errors import ConfigurationError, SubjectErased, VaultError
from actorkit.persistence.history import plain
from tests.support.pgbouncer import running_pgbouncer


class Files:
    """A vault in SQLite, and what an operator can do to its two databases."""

    def __init__(self, directory):
        self.places = {"keys": directory / "keys.db", "list": directory / "keys.db.erasures"}

    def vault(self, **options):
        return Vault(f"sqlite:///{self.places['keys']}", **options)

    async def back_up(self, which):
        return self.places[which].read_bytes()

    async def restore(self, which, backup):
        self.places[which].write_bytes(backup)

    async def lose(self, which):
        self.places[which].unlink()

    async def keys(self):
        with closing(sqlite3.connect(self.places["keys"])) as db:
            return [key for (key,) in db.execute("SELECT key FROM vault_key WHERE key IS NOT NULL")]


class Schemas:
    """The same in PostgreSQL."""

    def __init__(self, server):
        self.url, self.places = server.url, {"keys": server.new_schema(), "list": server.new_schema()}

    def vault(self, **options):
        keys, erasures = (f"{self.url}&schema={schema}" for schema in self.places.values())
        return Vault(keys, erasures=erasures, **options)

    async def sql(self, *statements):
        connection = await asyncpg.connect(self.url)
        try:
            return [await connection.fetch(statement) for statement in statements][-1]
        finally:
            await connection.close()

    def table(self, which):
        return f"{self.places[which]}.{'vault_key' if which == 'keys' else 'vault_erasure'}"

    async def back_up(self, which):
        backup = f"{self.table(which)}_{uuid4().hex}"
        await self.sql(f"CREATE TABLE {backup} AS TABLE {self.table(which)}")
        return backup

    async def restore(self, which, backup):
        await self.sql(f"TRUNCATE {self.table(which)}", f"INSERT INTO {self.table(which)} TABLE {backup}")

    async def lose(self, which):
        await self.sql(f"DROP SCHEMA {self.places[which]} CASCADE")

    async def keys(self):
        return [key for (key,) in await self.sql(f"SELECT key FROM {self.table('keys')} WHERE key IS NOT NULL")]


@pytest.fixture(params=["sqlite", pytest.param("postgres", marks=pytest.mark.slow)])
def site(request, tmp_path):
    return Files(tmp_path) if request.param == "sqlite" else Schemas(request.getfixturevalue("postgres"))


@dataclass
class Address:
    street: str


class Person(BaseModel):
    name: str
    mail: Sealed[str] | None = None


async def test_erasing_one_subject_takes_effect_everywhere_and_spares_the_others(site):
    async with site.vault() as vault, site.vault() as elsewhere:
        ann, bob = await vault.seal("ann", "a@example.org"), await vault.seal("bob", "b@example.org")
        assert await elsewhere.open(ann) == "a@example.org"
        record = await vault.erase("ann", by="dpo", reason="ticket 1")
        assert (await elsewhere.open(ann), await elsewhere.open(bob)) == (None, "b@example.org")
        assert await elsewhere.erase("ann", reason="again") == record
        assert [(each.by, each.reason) async for each in elsewhere.erasures()] == [("dpo", "ticket 1")]
        with pytest.raises(SubjectErased):
            await elsewhere.seal("ann", "a@example.org")
    assert len(await site.keys()) == 1


async def test_processes_that_start_and_seal_at_once_agree_on_one_vault_and_one_key(site):
    async def seal():
        async with site.vault() as vault:
            return await vault.seal("ann", "x")

    assert len(set(await asyncio.gather(*(seal() for _ in range(6))))) == 1


@pytest.mark.slow
async def test_opening_a_value_takes_one_statement_in_each_database(postgres, monkeypatch):
    async with Schemas(postgres).vault() as vault:
        sealed = await vault.seal("ann", "secret")
        sent = []

        def count(cls, name):
            method = getattr(cls, name)

            def counted(*args, **options):
                sent.append(method.__qualname__)
                return method(*args, **options)

            monkeypatch.setattr(cls, name, counted)

        for name in ("execute", "fetch", "prepare"):
            count(asyncpg.Connection, name)
        count(asyncpg.prepared_stmt.PreparedStatement, "fetch")
        assert await vault.open(sealed) == "secret"
        assert sent == ["PreparedStatement.fetch"] * 2


@pytest.mark.slow
async def test_two_vaults_behind_one_pooler_keep_to_their_own_schemas(postgres):
    sites = Schemas(postgres), Schemas(postgres)
    with running_pgbouncer(postgres, "transaction") as url:
        for each in sites:
            each.url = url
        async with sites[0].vault() as one, sites[1].vault() as other:
            first = await one.seal("ann", "first")
            second = await other.seal("ann", "second")
            await one.erase("ann")
            opened = await asyncio.gather(*(each for _ in range(20) for each in (one.open(first), other.open(second))))
    assert opened == [None, "second"] * 20


async def test_values_come_back_with_their_types(tmp_path):
    async with Files(tmp_path).vault() as vault:
        now = datetime.now(UTC)
        for value in ("", "Zoë\0", b"\x80\0", 0, False, 1.5, Decimal("1.50"), now, date(1990, 1, 1), {"a": [1]}):
            opened = await vault.open(await vault.seal("s", value))
            assert (opened, type(opened)) == (value, type(value))
        for value, declared in ((Address("x"), Address), (Person(name="x"), Person), ([Address("x")], list[Address])):
            sealed = await vault.seal("s", value, declared)
            assert await vault.open(sealed, declared) == value
            for wrong in (None, int):
                with pytest.raises(TypeError):
                    await vault.open(sealed, wrong)


async def test_equal_values_of_one_subject_seal_equally_and_short_ones_have_one_length(tmp_path):
    async with Files(tmp_path).vault() as vault:
        assert await vault.seal("s", {"a": 1, "b": 2}) == await vault.seal("s", {"b": 2, "a": 1})
        assert await vault.seal("s", {0, 8}, set[int]) == await vault.seal("s", {8, 0}, set[int])
        assert await vault.seal("s", "x") != await vault.seal("t", "x")
        assert len({len((await vault.seal("s", value)).ciphertext) for value in ("yes", "no", True)}) == 1


async def test_a_refusal_does_not_quote_the_value(tmp_path):
    private = "Secret " + "Street"
    async with Files(tmp_path).vault() as vault:
        for value in (None, [Address(private)], Address((private,)), private * 100_000):
            with pytest.raises(TypeError) as caught:
                await vault.seal("s", value)
            assert private not in "".join(traceback.format_exception(caught.value))
        assert not await vault.has_key("s")


async def test_a_sealed_value_lives_in_a_model_and_is_shown_as_sealed(tmp_path):
    async with Files(tmp_path).vault() as vault:
        person = Person(name="n", mail=await vault.seal("s", "x"))
    assert Encoding(Person, "no").store(person)[1] == person == Person.model_validate_json(person.model_dump_json())
    assert plain(person) == {"name": "n", "mail": repr(person.mail)}
    assert Person.model_json_schema()["properties"]["mail"]
    with pytest.raises(ValueError, match="mail"):
        Person(name="n", mail="not sealed")


@pytest.mark.verifies("P21")
@pytest.mark.parametrize("which", ["keys", "list"])
async def test_an_erasure_survives_restoring_either_database(site, which):
    other = "list" if which == "keys" else "keys"
    async with site.vault() as vault:
        sealed = await vault.seal("ann", "x")
        backups = {each: await site.back_up(each) for each in (which, other)}
        await vault.erase("ann")
        await site.restore(which, backups[which])
        assert await vault.open(sealed) is None
    for each in (which, other):
        await site.restore(each, backups[each])
        async with site.vault() as vault:
            assert await site.keys() == []
    async with site.vault() as vault:
        assert await vault.open(sealed) is None


@pytest.mark.verifies("P21")
async def test_a_missing_or_wrong_key_is_an_error_and_not_an_erasure(site, tmp_path):
    (tmp_path / "other").mkdir()
    async with site.vault() as vault, Files(tmp_path / "other").vault() as other:
        before = await site.back_up("keys")
        sealed = await vault.seal("ann", "x")
        with pytest.raises(VaultError, match="another vault"):
            await other.open(sealed)
        for damaged in (sealed.ciphertext[:-1], sealed.ciphertext[:26], b"", sealed.ciphertext + b"!"):
            with pytest.raises(VaultError, match="damaged"):
                await vault.open(Sealed(damaged))
        await site.restore("keys", before)
        with pytest.raises(VaultError, match="no key"):
            await vault.open(sealed)
        await vault.seal("ann", "x")
        with pytest.raises(VaultError, match="does not open"):
            await vault.open(sealed)


async def test_an_erasure_fails_in_the_vault_that_a_mistyped_url_has_created(tmp_path):
    async with Vault(f"sqlite:///{tmp_path}/keys.db") as vault:
        await vault.seal("ann", "x")
        for _ in range(2):
            async with Vault(f"sqlite:///{tmp_path}/kyes.db") as mistyped:
                with pytest.raises(VaultError, match="kyes"):
                    await mistyped.erase("ann")
                assert await mistyped.erasure("ann") is None
        await vault.erase("ann")
        assert await vault.erase("never had a key")


async def test_an_empty_vault_that_must_exist_records_an_erasure(site):
    async with site.vault(), site.vault(create=False) as vault:
        assert await vault.erase("ann") == await vault.erasure("ann")


@pytest.mark.parametrize("which", ["keys", "list"])
async def test_a_lost_database_is_an_error_and_is_not_created_anew(site, which):
    with pytest.raises(VaultError, match="no vault"):
        await site.vault(create=False).start()
    async with site.vault() as vault:
        sealed = await vault.seal("ann", "x")
        await vault.erase("bob")
        await site.lose(which)
        with pytest.raises(VaultError):
            await vault.open(sealed)
    with pytest.raises(VaultError, match=str(site.places[which])):
        await site.vault().start()
    if which == "list":
        async with site.vault(rebuild_erasures=True) as vault:
            assert len([each async for each in vault.erasures()]) == 1


async def test_sqlite_keeps_neither_the_destroyed_key_nor_the_subject(tmp_path):
    site = Files(tmp_path)
    async with site.vault() as vault:
        await vault.seal("ann@example.org", "x")
        (key,) = await site.keys()
        for number in range(80):  # Pages split, and leave old rows behind.
            await vault.seal(str(number), "x")
        await vault.erase("ann@example.org")
    for file in tmp_path.iterdir():
        assert key[:16] not in file.read_bytes()
        assert b"example.org" not in file.read_bytes()
        assert file.stat().st_mode & 0o077 == 0


@pytest.mark.parametrize(
    ("url", "erasures"),
    [
        ("sqlite:///:memory:", None),
        ("keys.db", None),
        ("sqlite:///keys.db", "sqlite:///./keys.db"),
        ("postgresql://user:hunter2@db.invalid/keys", None),
        ("mysql://user:hunter2@db.invalid/keys", None),
    ],
)
def test_an_unusable_url_is_refused_before_connecting(url, erasures):
    with pytest.raises(ConfigurationError) as caught:
        Vault(url, erasures=erasures)
    assert "hunter2" not in str(caught.value)


@pytest.mark.thorough
@settings(max_examples=15, deadline=None)
@given(st.lists(st.tuples(st.sampled_from(["seal", "erase", "back up", "restore", "reopen"]), st.sampled_from("ab"))))
def test_nothing_erased_ever_opens_and_nothing_else_ever_seems_erased(steps):
    async def run(site):
        vault, sealed, erased = site.vault(), [], set()
        await vault.start()
        await vault.seal("a bystander", "x")
        backup, has_restored = await site.back_up("keys"), False
        for number, (action, subject) in enumerate(steps[:15]):
            if action == "seal" and subject not in erased:
                sealed.append((subject, number, await vault.seal(subject, number)))
            elif action == "erase":
                erased.add(subject)
                await vault.erase(subject)
            elif action == "back up":
                backup = await site.back_up("keys")
            elif action == "restore":
                has_restored = True
                await site.restore("keys", backup)
            elif action == "reopen":
                await vault.stop()
                await vault.start()
        for subject, value, each in sealed:
            (opened,) = await asyncio.gather(vault.open(each), return_exceptions=True)
            is_lost = has_restored and isinstance(opened, VaultError)
            assert opened is None if subject in erased else opened == value or is_lost

    with tempfile.TemporaryDirectory() as directory:
        asyncio.run(run(Files(Path(directory))))


def test_the_command_asks_first_refuses_a_typo_and_records_the_erasure(tmp_path):
    async def seal():
        async with Files(tmp_path).vault() as vault:
            await vault.seal("ann", "x")

    def cli(*arguments, input=None):
        return CliRunner().invoke(main, [*arguments, "--vault", f"sqlite:///{tmp_path}/keys.db"], input=input)

    assert (cli("erase", "ann", "--yes").exit_code, list(tmp_path.iterdir())) == (1, [])
    asyncio.run(seal())
    assert cli("erase", "anne", "--yes").exit_code == 1
    assert cli("erase", "ann", input="n\n").exit_code == 1
    assert "reason" in cli("erase", "ann", "--yes", "--reason", "\x1b[2J").output
    assert cli("erasures", "ann").exit_code == 1
    assert cli("erase", "ann", "--reason", "ticket [1]", input="y\n").exit_code == 0
    assert cli("erase", "ann").exit_code == 0
    assert [each["reason"] for each in json.loads(cli("erasures", "--json").output)] == ["ticket [1]"]
    assert cli("erase", "anne", "--yes", "--force").exit_code == 0
    assert len(json.loads(cli("erasures", "--json").output)) == 2


async def test_datetimes_in_plain_lists_and_dicts_open_as_datetimes(tmp_path):
    born = datetime(1990, 5, 17, tzinfo=UTC)
    async with Files(tmp_path).vault() as vault:
        for value in ([born], {"name": "Ann", "born": born}, {born: 1}):
            assert await vault.open(await vault.seal("ann", value)) == value
        assert await vault.seal("ann", {"a": born, "b": 1}) == await vault.seal("ann", {"b": 1, "a": born})


async def test_erasures_are_listed_in_full_after_the_list_was_restored(site):
    async with site.vault() as vault:
        await vault.seal("ann", "x")
        backup = await site.back_up("list")
        erasure = await vault.erase("ann")
        await site.restore("list", backup)
        assert [each async for each in vault.erasures()] == [erasure]
