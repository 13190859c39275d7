"""The command line against a running node."""

import asyncio
import json
import os
import re
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing
from datetime import timedelta
from pathlib import Path

import click
import pytest
from click.testing import CliRunner, Result

from actorkit import ActorSystem, Event, PersistentActor, Rejected, State, SystemSettings, applies, field, query
from actorkit import command as entity_command
from actorkit.cli.journal import journal as journal_group
from actorkit.cli.main import main
from actorkit.cli.messages import messages as messages_group
from actorkit.journal.protocols import StoredSnapshot
from actorkit.journal.urls import journal_from_url
from actorkit.sharding.settings import ShardingSettings
from examples.capacity_service.process.command_line import cli
from tests.cli.kit import command
from tests.support.postgres import PostgresServer
from tests.support.tuning import tuned


async def test_members_and_shards_are_found_through_the_journal(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/boxes.db"
    assert "no journal" in (await command("members", "--journal", url)).output
    async with ActorSystem(url, name="n1", shards=8, labels={"http": "127.0.0.1:8080"}) as system:
        await system.served()
        async with ActorSystem(url, name="job", owns=False, operations="127.0.0.1:0") as job:
            await job.served()
            shown = json.loads((await command("members", "--json", "--journal", url)).stdout)["members"]
            assert [(each["name"], each["http"], each["status"]) for each in shown] == [
                ("job", "", "up"),
                ("n1", "127.0.0.1:8080", "up"),
            ]
            assert [bool(each["operations"]) for each in shown] == [True, False]
        assert "n1" in (await command("members", "--journal", url)).output
        assert re.search(r"n1#\w+\W+8\b", (await command("shards", "--journal", url)).output)
        assert len(json.loads((await command("shards", "--json", "--journal", url)).stdout)["shards"]) == 8
        assert (await command("shards", "--all", "--journal", url)).output.count("n1#") == 8
    assert json.loads((await command("members", "--json", "--journal", url)).stdout)["members"] == []


@pytest.mark.thorough
async def test_a_node_that_cannot_be_drained_is_named_with_what_to_do(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/boxes.db"
    async with ActorSystem(url, name="n1") as system:
        await system.served()
        assert re.search("'n2'.* n1", (await command("drain", "n2", "--journal", url)).output)
        assert "--operations" in (await command("drain", "n1", "--journal", url)).output


@pytest.mark.thorough
async def test_top_shows_what_nodes_do(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "200")
    url = f"sqlite:///{tmp_path}/boxes.db"
    async with ActorSystem(url, name="n1", operations="127.0.0.1:0") as system, ActorSystem(url, name="n2", owns=False):
        await system.get(Box, "bob").open()
        shown = await command("top", "--once", "--every-s", "0.5", "--journal", url)
        assert re.search(r"n1\W+up\W+1\W+0\W", shown.output), shown.output
        assert "--operations" in shown.output


async def test_the_history_of_an_entity_is_shown_with_the_state_after_each_event(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("actorkit.persistence.history._PAGE_EVENTS", 2)
    url = f"sqlite:///{tmp_path}/boxes.db"
    async with ActorSystem(url) as system:
        bob = system.get(Box, "bob")
        await bob.open()
        await bob.take("one")
        await bob.take("two")
        lines = (await command("history", "letter-box/bob", "--json", "--journal", url)).stdout.splitlines()
    entries = [json.loads(line) for line in lines]
    assert [(each["version"], each["event"], each["by"]) for each in entries] == [
        (1, "opened", "open"),
        (2, "came", "take"),
        (3, "came", "take"),
    ]
    assert [each["state"]["came"] for each in entries] == [[], ["one"], ["one", "two"]]
    assert entries[1]["fields"] == {"what": "one"}
    for at in ("2", entries[1]["time"]):
        (line,) = (
            await command("history", "letter-box/bob", "--json", "--at", at, "--journal", url)
        ).stdout.splitlines()
        assert json.loads(line) == entries[1]
    shown = (await command("history", "letter-box/bob", "--journal", url)).output
    assert "came(what='two')" in shown
    assert "is_open=True, came=['one', 'two']" in shown
    assert (await command("entities", "letter-box", "--journal", url)).output == "bob\n"
    for nothing in (
        ["letter-box/eve"],
        ["letter-box/bob", "--at", "2020-01-01"],
        ["letter-box/bob", "--at", "4"],
        ["letter-box/bob", "--at", "9" * 30],
    ):
        assert "no event" in (await command("history", *nothing, "--journal", url)).output
    assert (await command("history", "letter-box/bob", "--at", "noon", "--journal", url)).exit_code == 2


@pytest.mark.short_lease
async def test_a_backup_has_what_was_answered_and_is_put_back(tmp_path: Path) -> None:
    url, backup = f"sqlite:///{tmp_path}/boxes.db", tmp_path / "backup.db"
    async with ActorSystem(url) as system:
        bob = system.get(Box, "bob")
        await bob.open()
        await bob.take("one")
        made = await command("journal", "backup", url, str(backup))
        assert made.exit_code == 0, made.output
        assert "already" in (await command("journal", "backup", url, str(backup))).output
        await bob.take("two")
        assert "Nodes are using" in (await command("journal", "restore", url, str(backup))).output
        generation = system.store.generation
    # As after a kill: a log file that belongs to what was there.
    (tmp_path / "boxes.db-wal").write_bytes(b"left over")
    restored = await command("journal", "restore", url, str(backup))
    assert restored.exit_code == 0, restored.output
    async with ActorSystem(url) as system:
        await system.served()  # The backup lists a member, whose lease must end first.
        assert await system.get(Box, "bob").came() == ["one"]
        assert system.store.generation > generation
    former = [name for name in os.listdir(tmp_path) if name.startswith("boxes.db.before-")]
    assert len(former) == 2, "the former journal and its log file"
    (tmp_path / "text").write_text("no journal")
    assert "cannot be read as a journal" in (await command("journal", "restore", url, str(tmp_path / "text"))).output


@pytest.mark.thorough
@pytest.mark.short_lease
async def test_a_journal_that_was_in_use_is_put_back_with_its_newest_part(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/boxes.db"
    killed = tmp_path / "killed"
    killed.mkdir()
    async with ActorSystem(url) as system:
        await system.get(Box, "bob").open()
        await system.get(Box, "bob").take("one")
        for name in ("boxes.db", "boxes.db-wal"):
            shutil.copyfile(tmp_path / name, killed / name)
    restored = await command("journal", "restore", url, str(killed / "boxes.db"))
    assert restored.exit_code == 0, restored.output
    async with ActorSystem(url) as system:
        await system.served()  # The backup lists a member, whose lease must end first.
        assert await system.get(Box, "bob").came() == ["one"]


async def test_commands_about_a_journal_take_it_by_option_too(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/boxes.db"
    await command("journal", "init", url)
    assert (await command("journal", "stats", "--json", "--journal", url)).exit_code == 0
    assert "--journal" in (await command("journal", "stats")).output


async def test_passwords_are_not_shown(tmp_path: Path) -> None:
    url = f"postgresql://me:secret@/x?host={tmp_path}"
    refused = await command("journal", "backup", url, str(tmp_path / "backup.db"))
    assert refused.exit_code == 1
    assert str(tmp_path) in refused.output
    assert "secret" not in refused.output


@pytest.mark.thorough
@pytest.mark.skipif(not Path("/dev/full").exists(), reason="platform: there is no /dev/full")
@pytest.mark.parametrize("unbuffered", ["", "1"])
def test_a_full_disk_is_one_line(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, unbuffered: str) -> None:
    monkeypatch.setenv("PYTHONUNBUFFERED", unbuffered)
    url = f"sqlite:///{tmp_path}/boxes.db"
    CliRunner().invoke(main, ["journal", "init", url])
    program = [sys.executable, "-c", "from actorkit.cli.main import main; main()", "shards", "--journal", url]
    with open("/dev/full", "w") as full:
        ended = subprocess.run(program, stdout=full, stderr=subprocess.PIPE, text=True)
    assert ended.returncode == 1
    assert len(ended.stderr.splitlines()) == 1, ended.stderr


async def test_what_a_journal_has_is_counted_and_what_it_lacks_is_found(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/boxes.db"
    async with ActorSystem(url, shards=4) as system:
        for name in ("ann", "bob"):
            await system.get(Box, name).open()
            await system.get(Box, name).take("one")
        counted = json.loads((await command("journal", "stats", url, "--json")).stdout)
        assert (counted["types"]["letter-box"]["entities"], counted["types"]["letter-box"]["events"]) == (2, 4)
        assert "4 records" in (await command("journal", "verify", url)).output
    with closing(sqlite3.connect(tmp_path / "boxes.db")) as db:
        db.execute("DELETE FROM record WHERE row = 1")
        db.commit()
    found = await command("journal", "verify", url)
    assert found.exit_code == 1
    assert "are missing" in found.output


class Opened(Event, name="opened"):
    pass


class Came(Event, name="came"):
    what: str


class Post(State):
    is_open: bool = False
    came: list[str] = field(default_factory=list[str])

    @applies(Opened)
    def opened(self, event: Opened) -> None:
        self.is_open = True

    @applies(Came)
    def it_came(self, event: Came) -> None:
        self.came.append(event.what)


class Box(PersistentActor[Post, Opened | Came], name="letter-box"):
    @entity_command
    def write(self, to: str, letters: list[str]) -> None:
        for letter in letters:
            self.send(self.get(Box, to).take(letter))

    @entity_command
    def note(self, what: str) -> None:
        self.remind("note", self.take(what), after=timedelta(0))

    @entity_command
    def take(self, what: str) -> None:
        if not self.state.is_open:
            raise Rejected("it is closed")
        self.emit(Came(what))

    @entity_command
    def open(self) -> None:
        self.emit(Opened())

    @query
    def came(self) -> list[str]:
        return self.state.came


def boxes(tmp_path: Path) -> ActorSystem:
    settings = SystemSettings(sharding=tuned(ShardingSettings, due_poll_s=0.1))
    return ActorSystem(f"sqlite:///{tmp_path}/boxes.db", shards=4, settings=settings)


async def refused_by_boxes(system: ActorSystem, count: int) -> None:
    async with asyncio.timeout(60):
        while len(await system.store.read_rejected(after=0, limit=99)) < count:
            await asyncio.sleep(0.01)


async def messages(tmp_path: Path, do: str, *arguments: str) -> Result:
    return await command("messages", do, "--journal", f"sqlite:///{tmp_path}/boxes.db", *arguments)


async def test_refused_messages_are_listed_delivered_again_and_dropped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "200")
    async with boxes(tmp_path) as system:
        ann, bob = system.get(Box, "ann"), system.get(Box, "bob")
        await ann.write("bob", ["one", "two", "three"])
        await refused_by_boxes(system, 3)
        await bob.note("four")
        await refused_by_boxes(system, 4)
        listed = await messages(tmp_path, "list")
        assert listed.exit_code == 0, listed.output
        lines = [line for line in listed.output.splitlines() if "take(" in line]
        for id, (line, what) in enumerate(zip(lines, ("one", "two", "three", "four"), strict=True), 1):
            cells = [cell.strip() for cell in line.strip("│").split("│")]
            sender = "letter-box/bob" if what == "four" else "letter-box/ann"
            assert cells[0] == str(id)
            assert cells[2:] == [sender, "letter-box/bob", f"take(what={what!r})", "rejected: it is closed"]
        monkeypatch.setenv("COLUMNS", "60")
        assert "…" not in (await messages(tmp_path, "list")).output
        assert (await messages(tmp_path, "drop", "2")).output == "1 dropped\n"
        again = await messages(tmp_path, "drop", "2", "99")
        assert again.exit_code == 1
        assert "2, 99" in again.output
        await bob.open()
        assert (await messages(tmp_path, "retry", "3")).output == "1 queued for redelivery\n"
        async with asyncio.timeout(60):
            while await bob.came() != ["three"]:
                await asyncio.sleep(0.01)
            assert (await messages(tmp_path, "retry", "--all")).output == "2 queued for redelivery\n"
            while sorted(await bob.came()) != ["four", "one", "three"]:
                await asyncio.sleep(0.01)
        assert "take(" not in (await messages(tmp_path, "list")).output


async def test_ids_and_reasons_are_shown_as_they_are(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "200")
    async with boxes(tmp_path) as system:
        await system.get(Box, "a:star:[b]").write("bob", ["[/x]"])
        await refused_by_boxes(system, 1)
        listed = await messages(tmp_path, "list")
        assert "letter-box/a:star:[b]" in listed.output
        assert "take(what='[/x]')" in listed.output


@pytest.mark.thorough
@pytest.mark.parametrize("engine", ["sqlite", "postgresql"])
async def test_a_journal_is_made_and_checked(engine: str, tmp_path: Path, request: pytest.FixtureRequest) -> None:
    url = f"sqlite:///{tmp_path}/new.db"
    if engine == "postgresql":
        server: PostgresServer = request.getfixturevalue("postgres")
        url = f"{server.url}&schema={server.new_schema()}"
    for missing in ("check", "upgrade", "forms"):
        refused = await command("journal", missing, url)
        assert refused.exit_code == 1
        assert "`actorkit journal init`" in refused.output
    for _ in range(2):
        assert (await command("journal", "init", url, "--shards", "8")).stdout == "The journal has 8 shards.\n"
    for fitting in ("check", "upgrade"):
        assert (await command("journal", fitting, url)).output == "The journal is ready to use.\n"


@pytest.mark.slow
async def test_a_journal_is_copied(tmp_path: Path, postgres: PostgresServer) -> None:
    places = f"sqlite:///{tmp_path}/pools.db", f"{postgres.url}&schema={postgres.new_schema()}"
    missing = (await command("journal", "copy", *places)).output
    assert "no journal" in missing
    assert len(missing.splitlines()) == 1, "nothing is shown of the progress of what has not begun"
    async with ActorSystem(places[0]) as system:
        await system.get(Box, "bob").open()
        await system.get(Box, "bob").take("one")
        assert "use the journal" in (await command("journal", "copy", *places)).output
        assert "not complete" in (await command("journal", "copy", *places, "--in-use")).output
    copied = await command("journal", "copy", *places)
    assert copied.exit_code == 0, copied.output
    async with ActorSystem(places[1]) as system:
        assert await system.get(Box, "bob").came() == ["one"]
    assert "finished copy" in (await command("journal", "copy", *places)).output


async def test_messages_are_those_of_a_journal_that_is_there(tmp_path: Path) -> None:
    missing = await messages(tmp_path, "list")
    assert missing.exit_code == 1
    assert f"no journal {tmp_path}/boxes.db" in missing.output
    assert not (tmp_path / "boxes.db").exists()
    assert "in-memory" in (await command("messages", "list", "--journal", "memory://")).output
    (tmp_path / "boxes.db").write_text("something else, and long enough to be taken for a file of SQLite" * 20)
    strange = await messages(tmp_path, "list")
    assert strange.exit_code == 1
    assert len(strange.output.splitlines()) == 1
    for do in ("retry", "drop"):
        for wrong in ([], ["1", "--all"], ["one"]):
            assert (await messages(tmp_path, do, *wrong)).exit_code == 2


async def test_snapshots_are_dropped_by_type_or_all(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/journal.db"
    store = journal_from_url(url)
    await store.open(4)
    for number in range(150):
        await store.save_snapshot(StoredSnapshot(f"pool/{number}", 1, 1, b"state"), keep=1)
    await store.save_snapshot(StoredSnapshot("meter/1", 1, 1, b"state"), keep=1)
    assert (await command("journal", "drop-snapshots", url, "poo")).output == "0 deleted\n"
    assert (await command("journal", "drop-snapshots", url, "pool")).output == "150 deleted\n"
    assert (await command("journal", "drop-snapshots", url)).output == "1 deleted\n"
    await store.close()


@pytest.mark.parametrize("group", [main, messages_group, journal_group, cli])
async def test_the_help_says_of_each_command_and_option_what_it_is(group: click.Group) -> None:
    overview = CliRunner().invoke(group, ["--help"]).output
    assert "..." not in overview.partition("Commands:")[2]
    for name, each in group.commands.items():
        assert name in overview
        assert each.help
        for param in each.params:
            if isinstance(param, click.Option):
                assert param.help, f"{name} {param.opts}"
                assert param.help.endswith("."), f"{name} {param.opts}"


class Bought(Event, name="bought"):
    price: int
    note: str | None = None


class Baskets(State):
    @applies(Bought)
    def bought(self, event: Bought) -> None:
        pass


class Basket(PersistentActor[Baskets, Bought]):
    @entity_command
    def buy(self, price: int) -> None:
        self.emit(Bought(price))


async def test_forms_of_events_are_shown_and_forgotten(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/baskets.db"
    async with ActorSystem(url) as system:
        await system.get(Basket, "b").buy(3)
        shown = await command("journal", "forms", url)
        assert re.search(r"Basket\W+bought\W+1\W+note: str . None, price: int\W+1\b", shown.output)
    assert (await command("journal", "forget", url, "Basket", "bought")).output == "1 forgotten\n"
    again = await command("journal", "forget", url, "Basket")
    assert again.exit_code == 1
    assert "journal forms" in again.output
