"""``StateActor`` on real databases, through its clients, and with the operator's tools."""

import asyncio
import json
import os
import subprocess
import sys
from datetime import UTC, datetime, timedelta

import asyncpg
import httpx
import pytest

from actorkit import ActorSystem, Client, Deleted, Sealed, ShardedActor, State, StateActor, Vault, command, query
from actorkit.errors import ActorkitError
from actorkit.http import Allow, Api
from actorkit.journal.archive.archiver import archive_journal
from actorkit.persistence.activating.activation import SHORT_EVENTS, Activator
from actorkit.readmodel.recovery import checkpoint_rows, checkpoint_writer
from tests.cli.kit import command as cli
from tests.compatibility.history import PREVIOUS_RELEASE, unpack_release
from tests.node.diff.repository import SHOP, Repository
from tests.readmodel.rooms import started
from tests.sharding.retention.kit import faults_of
from tests.state_actor.kit import Count, Counter, versions
from tests.support.waiting import until

pytestmark = [pytest.mark.thorough, pytest.mark.asyncio, pytest.mark.usefixtures("no_delay")]

IDS = "abcde"


def node(url, **options):
    return ActorSystem(url, shards=2, operations="", **options)


async def update(system, times):
    await asyncio.gather(*(system.get(Counter, id).add(1) for _ in range(times) for id in IDS))


async def trim(system):
    async def is_done():
        await system.retention.sweep()
        return all([len(await versions(system.store, id)) == 1 for id in IDS])

    await until(is_done)


async def tool(*arguments):
    result = await cli(*map(str, arguments))
    assert result.exit_code == 0, result.output
    return result.output


async def test_no_table_grows_with_the_updates(database):
    async with node(database.url) as system:
        counts = []
        for times in (20, 400):
            await update(system, times)
            await trim(system)
            counts.append(await database.rows())
        assert {name for name in counts[0] if counts[1][name] > counts[0][name] + len(IDS)} == set()
        assert await faults_of(system.store) == []


async def test_keys_outlast_their_states_and_messages_keep_their_numbers(database):
    async def keyed(system):
        counter = system.get(Counter, "a")
        await counter.tell.options(idempotency_key="tell")("b", 5)
        return [await counter.add.options(idempotency_key=str(key))(1) for key in range(5)]

    async with node(database.url) as system:
        await update(system, 1)
        assert await keyed(system) == [2, 3, 4, 5, 6]

        async def is_delivered():
            return await system.get(Counter, "b").read() == Count(6)

        await until(is_delivered)
        await trim(system)
        assert await faults_of(system.store) == []
    assert (await database.rows())["record"] == len(IDS) + 6
    async with node(database.url) as system:
        assert await keyed(system) == [2, 3, 4, 5, 6]
        assert await system.get(Counter, "b").read() == Count(6)
    await tool("journal", "verify", database.url)


async def test_a_short_lived_program_removes_replaced_states_when_it_stops(database):
    for _ in range(3):
        async with node(database.url) as system:
            await update(system, 10)
    assert (await database.rows())["record"] == len(IDS)


class Kiosk(ShardedActor[Count], name="state.kiosk"):
    @command
    async def add(self, n: int) -> int:
        self.state.total += n
        await self.save()
        return self.state.total


@pytest.mark.parametrize("cls", [Counter, Kiosk])
@pytest.mark.parametrize("has_archive", [False, True])
async def test_entities_whose_earlier_states_are_gone_share_the_read_that_activates_them(
    database, tmp_path, monkeypatch, cls, has_archive
):
    updates = SHORT_EVENTS + 5
    async with node(database.url) as system:
        await asyncio.gather(*(system.get(cls, id).add(1) for _ in range(updates) for id in IDS))
        if has_archive:
            later = datetime.now(UTC) + timedelta(days=3)
            await archive_journal(system.store, to=tmp_path / "archive", older_than=timedelta(days=2), now=later)
        await asyncio.gather(*(system.get(cls, id).add(1) for id in IDS))
    alone = []
    activate_alone = Activator.activate_alone

    def counted(self, entity):
        alone.append(entity.stream)
        activate_alone(self, entity)

    monkeypatch.setattr(Activator, "activate_alone", counted)
    async with node(database.url) as system:
        assert await asyncio.gather(*(system.get(cls, id).add(1) for id in IDS)) == [updates + 2] * len(IDS)
    assert alone == []


async def test_the_key_of_an_archived_state_is_found_after_a_shared_activation(database, tmp_path):
    async with node(database.url) as system:
        counter = system.get(Counter, "a")
        await counter.add.options(idempotency_key="k")(1)
        await counter.add(1)
        later = datetime.now(UTC) + timedelta(days=3)
        await archive_journal(system.store, to=tmp_path / "archive", older_than=timedelta(days=2), now=later)
        await counter.add(1)
    async with node(database.url) as system:
        assert await system.get(Counter, "a").add.options(idempotency_key="k")(1) == 1
        assert await system.get(Counter, "a").read() == Count(3)


async def test_archived_states_are_read_and_removed(database, tmp_path):
    async with node(database.url) as system:
        await update(system, 3)
        await system.get(Counter, "keyed").add.options(idempotency_key="k")(1)
        await system.get(Counter, "keyed").add(1)
        later = datetime.now(UTC) + timedelta(days=3)
        await archive_journal(system.store, to=tmp_path / "archive", older_than=timedelta(days=2), now=later)
    async with node(database.url) as system:
        assert await system.get(Counter, "keyed").add.options(idempotency_key="k")(1) == 1
        await update(system, 3)
        await trim(system)
        assert await system.get(Counter, "a").read() == Count(6)
    assert "state.counter" in await tool("journal", "verify", database.url)


async def test_a_backup_and_a_copy_have_the_latest_states_and_the_keys(database, tmp_path, request, monkeypatch):
    if database.engine == "PostgreSQL":
        monkeypatch.setenv("PATH", str(request.getfixturevalue("postgres").programs), prepend=os.pathsep)
    async with node(database.url) as system:
        await update(system, 3)
        await trim(system)
        await system.get(Counter, "a").add.options(idempotency_key="k")(1)
    await tool("journal", "backup", database.url, tmp_path / "backup")
    async with node(database.url) as system:
        await update(system, 1)
    copy = f"sqlite:///{tmp_path}/copy.db"
    if database.engine == "PostgreSQL":
        server, schema = database.place
        connection = await asyncpg.connect(server)
        await connection.execute(f'DROP SCHEMA "{schema}" CASCADE')
        await connection.close()
    await tool("journal", "restore", database.url, tmp_path / "backup")
    await tool("journal", "copy", database.url, copy)
    async with node(copy) as system:
        assert await system.get(Counter, "a").add.options(idempotency_key="k")(1) == 4
        assert await system.get(Counter, "b").add(1) == 4
        await trim(system)
        assert await faults_of(system.store) == []


async def test_a_cold_start_uses_a_view_checkpoint_from_before_the_removed_states(database, monkeypatch):
    async def shown():
        async with started(database.url, shards=2) as (system, replayed):
            return {id: entry.value for id, entry in system.view(Counter.total).items().items()}, replayed

    monkeypatch.setattr(checkpoint_rows, "RECORDS_MIN", 1)
    monkeypatch.setattr(checkpoint_writer, "_STOP_MAX_S", 60)
    async with node(database.url) as system:
        await update(system, 2)
    await shown()
    assert await shown() == (dict.fromkeys(IDS, 2), 0)
    with monkeypatch.context() as patch:
        # As after a crash, the checkpoints stay behind.
        patch.setattr(checkpoint_writer.CheckpointWriter, "finish", lambda self: asyncio.sleep(0))
        async with node(database.url) as system:
            await system.get(Counter, "a").add(1)
            await system.get(Counter, "b").close()
            await system.get(Counter, "c").close()
            await system.get(Counter, "c").add(9)
            await trim(system)
    values, _ = await shown()
    assert values == {"a": 3, "c": 9, "d": 2, "e": 2}


async def test_history_shows_the_latest_state_and_says_that_there_is_no_other(tmp_path):
    url = f"sqlite:///{tmp_path}/journal.db"
    async with node(url) as system:
        for key in "123":
            await system.get(Counter, "a").add.options(idempotency_key=f"key-{key}")(1)
    history = "history", "state.counter/a", "--journal", url, "--app", "tests.state_actor.kit"
    output = await tool(*history)
    assert "only its latest state" in output
    assert "total=3" in output
    assert "total=2" not in output
    assert "key-3" in await tool(*history, "--json")
    assert "total=3" in await tool(*history, "--at", "3")
    earlier = await cli(*history, "--at", "2")
    assert earlier.exit_code == 1
    assert "only its latest state" in earlier.output


async def test_an_api_a_client_and_a_batch_call_it(tmp_path):
    url = f"sqlite:///{tmp_path}/journal.db"
    async with node(url, listen="127.0.0.1:0") as system:
        api = Api(system, entities={Counter: [Counter.add, Counter.total]}, authorize=lambda call: Allow("ann"))
        async with httpx.AsyncClient(transport=httpx.ASGITransport(api), base_url="http://test") as http:
            for _ in range(2):
                added = await http.post("/state.counter/a/add", json={"n": 2}, headers={"Idempotency-Key": "k"})
                assert added.json() == 2
        assert [await each for each in [system.get(Counter, "a").add.begin(1) for _ in range(3)]] == [3, 4, 5]

        def call():
            with Client(url) as client:
                return client(client.get(Counter, "a").add(1))

        assert await asyncio.to_thread(call) == 6
        with pytest.raises(ActorkitError, match="only its latest state"):
            Api(system, events={Counter: [Deleted]}, authorize=lambda call: Allow("ann"))


class Contact(State):
    mail: Sealed[str] | None = None


class Customer(StateActor[Contact], name="state.customer"):
    @command
    def register(self, mail: Sealed[str]) -> None:
        self.state.mail = mail

    @query
    def read(self) -> tuple[int, Sealed[str] | None]:
        return self.version, self.state.mail


async def test_a_sealed_value_is_stored_once_and_can_be_erased(tmp_path):
    async with node(f"sqlite:///{tmp_path}/journal.db") as system, Vault(f"sqlite:///{tmp_path}/keys.db") as vault:
        customer = system.get(Customer, "ann")
        for _ in range(2):
            await customer.register(await vault.seal("ann", "ann@example.org"))
        version, mail = await customer.read()
        assert version == 1
        assert await vault.open(mail) == "ann@example.org"
        await vault.erase("ann")
        assert await vault.open((await customer.read())[1]) is None


VISITS = SHOP.replace(
    "@step",
    """class Visits(State):
    count: int = 0

class Page(StateActor[Visits]):
    @command
    def visit(self) -> None:
        self.state.count += 1

@step""",
).replace(
    "        for id, cents", '        [await system.get(Page, "home").visit() for _ in range(3)]\n        for id, cents'
)


@pytest.mark.heavy
async def test_diff_compares_the_latest_states(tmp_path, monkeypatch):
    def diff():
        monkeypatch.setattr(Repository.reset, "__defaults__", (VISITS, *Repository.reset.__defaults__[1:]))
        repository = Repository(tmp_path, f"sqlite:///{tmp_path}/shop.db")
        upcasting = VISITS.replace("[Visits])", "[Visits], version=2)")
        upcasting += "upcasts(Page, version=1)(lambda fields: {'count': fields['count'] * 2})\n"
        return repository.diff("--type", "Page", domain=upcasting)

    status, report = await asyncio.to_thread(diff)
    assert status == 1
    [found] = report["entities"]
    assert (found["entity"], found["field"], found["before"], found["after"]) == ("Page/home", "count", "3", "6")
    assert "only the latest states" in json.dumps(report["notes"])


KEYED_CALLS = """
import asyncio, sys
from actorkit import ActorSystem
from tests.state_actor.kit import Counter, Ledger

async def keyed_calls(system, key):
    counter = system.get(Counter, "a")
    first = await counter.add.options(idempotency_key=key)(1)
    calls = counter.add(1), system.get(Counter, "b").add(1), system.get(Ledger, "l").add(0)
    return first, *await system.atomically(*calls, idempotency_key=f"{key}-transaction")

async def main():
    async with ActorSystem(sys.argv[1], shards=2, operations="") as system:
        if "first" in sys.argv:
            assert await keyed_calls(system, "old") == (1, 2, 1, 0)
            return
        assert await keyed_calls(system, "new") == (2, 3, 2, 0)
        assert await keyed_calls(system, "old") == (5, 6, 4, 0)

if __name__ == "__main__":
    asyncio.run(main())
"""


@pytest.mark.heavy
@pytest.mark.old_release
async def test_keys_match_after_a_rollback(database, tmp_path):
    released = unpack_release(PREVIOUS_RELEASE, tmp_path / "released")
    program = {"__name__": "program"}
    exec(KEYED_CALLS, program)
    async with node(database.url) as system:
        await update(system, 1)
        await program["keyed_calls"](system, "new")
        await update(system, 1)
        await trim(system)
    arguments = [sys.executable, "-c", KEYED_CALLS, database.url]
    environment = os.environ | {"PYTHONPATH": str(released)}
    done = await asyncio.to_thread(subprocess.run, arguments, cwd=released, env=environment, capture_output=True)
    assert done.returncode == 0, done.stdout + done.stderr
    async with node(database.url) as system:
        await update(system, 1)
        await system.retention.sweep()
        assert await program["keyed_calls"](system, "old") == (5, 6, 4, 0)
    await tool("journal", "verify", database.url)


@pytest.mark.heavy
@pytest.mark.old_release
async def test_the_keys_of_0_5_0_match_after_their_states_were_replaced(database, tmp_path):
    released = unpack_release("0.5.0", tmp_path / "released")
    program = {"__name__": "program"}
    exec(KEYED_CALLS, program)
    arguments = [sys.executable, "-c", KEYED_CALLS, database.url, "first"]
    environment = os.environ | {"PYTHONPATH": str(released)}
    done = await asyncio.to_thread(subprocess.run, arguments, cwd=released, env=environment, capture_output=True)
    assert done.returncode == 0, done.stdout + done.stderr
    async with node(database.url) as system:
        await update(system, 1)
        await system.retention.sweep()
        assert await program["keyed_calls"](system, "old") == (1, 2, 1, 0)
    await tool("journal", "verify", database.url)
