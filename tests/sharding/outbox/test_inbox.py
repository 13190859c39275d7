"""Commands that other programs insert with plain SQL, in transactions of their own."""

import asyncio
from collections.abc import AsyncIterator
from datetime import UTC, datetime
from decimal import Decimal
from types import SimpleNamespace
from typing import Any, ClassVar
from unittest.mock import AsyncMock, Mock
from uuid import UUID

import asyncpg
import msgspec
import pytest

from actorkit import (
    ActorSystem,
    Event,
    PersistentActor,
    Rejected,
    State,
    SystemSettings,
    applies,
    command,
    field,
    query,
)
from actorkit.journal.records import Posted, RefusedCall
from actorkit.persistence.declaration import entity_type_of
from actorkit.persistence.records import decode_outcome, decode_stored_call
from actorkit.sharding.outbox import inbox
from actorkit.sharding.settings import ShardingSettings
from tests.sharding.outbox.fruit import Fruit
from tests.support.postgres import PostgresServer
from tests.support.tuning import tuned
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


class Noted(Event):
    what: str


class Tree(msgspec.Struct, frozen=True):
    branches: tuple[Tree, ...] = ()


class Notes(State):
    all: list[str] = field(default_factory=list[str])

    @applies(Noted)
    def noted(self, event: Noted) -> None:
        self.all.append(event.what)


class Notebook(PersistentActor[Notes, Noted]):
    broken: ClassVar[bool] = True

    @command
    def note(self, what: str) -> None:
        if what == "nonsense":
            raise Rejected("that is nonsense")
        if what == "poison" and Notebook.broken:
            raise RuntimeError("a defect")
        self.emit(Noted(what))

    @command
    def exactly(self, at: datetime, price: Decimal, id: UUID, count: int = 1) -> None:
        self.emit(Noted(repr((at, price, id, count))))

    @command
    def plant(self, tree: Tree) -> None:
        self.emit(Noted("a tree"))

    @command
    def pick(self, fruit: Fruit) -> None:
        self.emit(Noted(fruit.name))

    @query
    def notes(self) -> list[str]:
        return self.state.all


class Program:
    """A program beside the system, with a connection of its own."""

    def __init__(self, system: ActorSystem, connection: Any) -> None:
        self.system = system
        self.connection = connection

    async def post(self, command: str, arguments: str, *, type: str = "Notebook", id: str = "a") -> None:
        insert = "INSERT INTO inbox(type, id, command, arguments) VALUES ($1, $2, $3, $4)"
        await self.connection.execute(insert, type, id, command, arguments)

    async def until_noted(self, *notes: str) -> None:
        async with asyncio.timeout(30):
            while tuple(await self.system.get(Notebook, "a").notes()) != notes:
                await asyncio.sleep(0.01)


@pytest.fixture
def settings() -> SystemSettings:
    return SystemSettings()


@pytest.fixture
async def program(postgres: PostgresServer, settings: SystemSettings) -> AsyncIterator[Program]:
    schema = postgres.new_schema()
    async with ActorSystem(f"{postgres.url}&schema={schema}", shards=4, settings=settings) as system:
        connection = await asyncpg.connect(postgres.url, server_settings={"search_path": schema})
        yield Program(system, connection)
        await connection.close()


@pytest.mark.verifies("P17")
async def test_a_posted_command_is_carried_out_if_its_transaction_commits_and_only_then(program: Program) -> None:
    for what in ("undone", "done"):
        transaction = program.connection.transaction()
        await transaction.start()
        await program.connection.execute(f"CREATE TABLE {what}()")
        await program.post("note", f'{{"what": "{what}"}}')
        await (transaction.commit() if what == "done" else transaction.rollback())
    await program.until_noted("done")
    for table in ("inbox", "message", "due"):
        while await program.connection.fetchval(f"SELECT count(*) FROM {table}"):
            await asyncio.sleep(0.01)


async def test_posted_arguments_are_read_as_the_commands_signature_says(program: Program) -> None:
    at, id = datetime(2026, 1, 2, 3, 4, 5, 678901, tzinfo=UTC), UUID(int=5)
    await program.connection.execute(
        """INSERT INTO inbox(type, id, command, arguments) VALUES ('Notebook', 'a', 'exactly',
            jsonb_build_object('at', $1::timestamptz, 'price', 1.10::numeric, 'id', $2::uuid, 'count', 3.00))""",
        at,
        id,
    )
    await program.until_noted(repr((at, Decimal("1.10"), id, 3)))


async def test_what_is_posted_in_one_transaction_comes_in_order(program: Program) -> None:
    async with program.connection.transaction():
        for number in range(100):
            await program.post("note", f'{{"what": "{number}"}}')
    await program.until_noted(*map(str, range(100)))


@pytest.mark.slow
@pytest.mark.verifies("P17")
async def test_a_transaction_that_commits_between_two_pages_keeps_its_order(program, postgres, monkeypatch) -> None:
    schema = await program.connection.fetchval("SELECT current_schema()")
    bulk = Program(program.system, await asyncpg.connect(postgres.url, server_settings={"search_path": schema}))
    late = program.connection.transaction()
    store = program.system.store.inbox
    take_in = store.take_in
    pages = []

    async def commit_after_first_page(taken, *, time_us):
        await take_in(taken, time_us=time_us)
        pages.append(taken)
        if len(pages) == 1:
            await late.commit()
        elif len(pages) == 2:
            # Whatever the second page has brought runs before the next pass.
            await until(lambda: has_no_messages(bulk))

    async def has_no_messages(beside):
        return not await beside.connection.fetchval("SELECT count(*) FROM message")

    monkeypatch.setattr(inbox, "_PAGE", 2)
    monkeypatch.setattr(store, "take_in", commit_after_first_page)
    await late.start()
    await program.post("note", '{"what": "first"}')
    async with bulk.connection.transaction():
        await bulk.post("note", '{"what": "bulk"}', id="b")
        await bulk.post("note", '{"what": "bulk"}', id="b")
        await program.post("note", '{"what": "second"}')
        await bulk.post("note", '{"what": "bulk"}', id="b")
    await program.until_noted("first", "second")
    await bulk.connection.close()


async def test_a_shard_that_arrives_between_two_pages_waits_for_the_next_pass() -> None:
    shard = SimpleNamespace(number=0, direct=False)
    region = Mock(shards=[shard], services=SimpleNamespace(store=SimpleNamespace(router=None)))
    region.shard_of.return_value = shard
    region.known.return_value = entity_type_of(Notebook)
    rows = [Posted(number, "Notebook", "a", "note", '{"what": "a"}') for number in (1, 2)]

    async def read_inbox(*, after, limit, as_of):
        shard.direct |= after > 0
        return rows[after : after + 1]

    store = Mock(read_inbox=read_inbox, take_in=AsyncMock())
    reader = inbox.InboxReader(region, store, Mock(), clock=Mock())
    assert not await reader._read_all()
    assert await reader._read_all()
    assert [each.number for call in store.take_in.await_args_list for each in call.args[0]] == [1, 2]


async def test_rows_from_the_dump_of_a_server_with_later_transactions_are_taken(program, monkeypatch) -> None:
    monkeypatch.setattr(inbox, "_PAGE", 1)
    await program.connection.execute("""
        INSERT INTO inbox(transaction, type, id, command, arguments)
        SELECT '999999999', 'Notebook', 'a', 'note', jsonb_build_object('what', n::text)
        FROM generate_series(1, 3) n""")
    await program.until_noted("1", "2", "3")


async def test_posted_commands_that_can_never_be_delivered_are_listed_and_hold_up_nobody(program: Program) -> None:
    for wanted, arguments, type, id in (
        ("note", "{}", "Nobody", "a"),
        ("burn", "{}", "Notebook", "a"),
        ("notes", "{}", "Notebook", "a"),
        ("note", '{"what": 5}', "Notebook", "a"),
        ("note", '{"what": "x", "why": 1e30}', "Notebook", "a"),
        ("exactly", f'{{"at": 1, "price": 1, "id": "{UUID(int=5)}", "count": {1 << 70}}}', "Notebook", "a"),
        ("plant", '{"tree": ' + '{"branches": [' * 400 + "]}" * 400 + "}", "Notebook", "a"),
        ("plant", '{"tree": ' + '{"branches": [' * 1500 + "]}" * 1500 + "}", "Notebook", "a"),
        ("note", "{}", "Notebook", "a" * 257),
        ("note", '{"what": "nonsense"}', "Notebook", "a"),
        ("note", '{"what": "poison"}', "Notebook", "a"),
        ("note", '{"what": "fine"}', "Notebook", "a"),
    ):
        await program.post(wanted, arguments, type=type, id=id)
    await program.until_noted("fine")
    store = program.system.store
    async with asyncio.timeout(30):
        while len(refused := await store.read_rejected(after=0, limit=99)) < 10:
            await asyncio.sleep(0.01)
    reasons: list[str] = []
    for each in refused:
        refusal = decode_outcome(each.refusal).rejection()
        assert refusal is not None
        assert msgspec.msgpack.decode(decode_stored_call(each.call).arguments, type=dict[str, Any]) is not None
        reasons.append(refusal.reason)
    for reason in ("'Nobody'", "no handler 'burn'", "is a query", "Expected `str`, got `int`"):
        assert any(reason in each for each in reasons), reasons
    for reason in ("unknown field `why`", "1180591620717411303424", "1 to 256 characters", "that is nonsense"):
        assert any(reason in each for each in reasons), reasons
    # What nobody has refused is tried again, like any message.
    Notebook.broken = False
    await program.until_noted("fine", "poison")


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings", [SystemSettings(sharding=tuned(ShardingSettings, due_poll_s=0.1))], ids=["quick poll"]
)
async def test_posted_commands_that_misfit_again_when_they_are_retried_are_refused_again(program: Program) -> None:
    store = program.system.store
    for wanted, arguments, type, id in (
        ("note", "{}", "Nobody", "a"),
        ("burn", "{}", "Notebook", "a"),
        ("notes", "{}", "Notebook", "a"),
        ("note", '{"what": 5}', "Notebook", "a"),
        ("note", '{"what": "x"}', "Notebook", "a" * 257),
        ("pick", '{"fruit": {"name": "stone"}}', "Notebook", "a"),
    ):
        await program.post(wanted, arguments, type=type, id=id)

    async def refused(after: int) -> list[RefusedCall]:
        async with asyncio.timeout(30):
            while len(found := await store.read_rejected(after=after, limit=99)) < 6:
                await asyncio.sleep(0.01)
        return found

    first = await refused(0)
    for each in first:
        assert await store.retry_rejected(each.id)
    again = await refused(first[-1].id)
    assert sorted((each.target, each.call) for each in again) == sorted((each.target, each.call) for each in first)
    assert await store.read_rejected(after=0, limit=99) == again
    assert not await program.connection.fetchval("SELECT count(*) FROM message")


async def test_posted_commands_are_found_without_being_told(program: Program) -> None:
    await program.connection.execute("ALTER TABLE inbox DISABLE TRIGGER posted")
    await program.post("note", '{"what": "quiet"}')
    await program.until_noted("quiet")


async def test_who_may_only_post_can_post(program: Program, postgres: PostgresServer) -> None:
    schema = await program.connection.fetchval("SELECT current_schema()")
    await program.connection.execute(
        f"CREATE ROLE {schema}_shop LOGIN; GRANT USAGE ON SCHEMA {schema} TO {schema}_shop;"
        f"GRANT INSERT ON {schema}.inbox TO {schema}_shop"
    )
    shop = await asyncpg.connect(postgres.url.replace("user=postgres", f"user={schema}_shop"))
    insert = f"INSERT INTO {schema}.inbox(type, id, command, arguments) VALUES ('Notebook', 'a', 'note', $1)"
    await shop.execute(insert, '{"what": "x"}')
    await shop.close()
    await program.until_noted("x")
