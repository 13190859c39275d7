"""``Client.send`` puts a call into the caller's own SQL transaction."""

import asyncio
from contextlib import ExitStack, contextmanager
from datetime import datetime, timedelta
from decimal import Decimal
from typing import Annotated, Any
from urllib.parse import quote
from zoneinfo import ZoneInfo

import psycopg
import pytest
from click.testing import CliRunner
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from pydantic import AfterValidator
from sqlalchemy import create_engine, event
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker
from structlog.testing import capture_logs

from actorkit import (
    ActorSystem,
    Client,
    Rejected,
    Run,
    ShardedActor,
    State,
    StateActor,
    atomically,
    command,
    context,
    current_context,
    field,
    query,
    step,
    workflow,
)
from actorkit.cli.journal import journal
from actorkit.errors import ConfigurationError, ValueTooLarge
from actorkit.persistence.declaration import entity_type_of
from actorkit.persistence.messages import posted_arguments, posted_call
from actorkit.testing import in_memory
from tests.support.partitions import create_journal, schema_urls
from tests.support.waiting import block_until

pytestmark = pytest.mark.slow
SCHEMA = 'a "%s" :b {c}'


class Lines(State):
    all: list[str] = field(default_factory=list)


class Pad(StateActor[Lines], name="sending.pad"):
    @command
    def note(self, line: str) -> None:
        if line == "nonsense":
            raise Rejected("nonsense")
        self.state.all.append(line)

    @command
    def exactly(self, at: datetime, price: Decimal, sizes: dict[int, float], data: bytes, more: Any = None) -> None:
        self.state.all.append(repr((at, price, sizes, data, more)))

    @command
    def doubled(self, count: Annotated[int, AfterValidator(lambda count: 2 * count)]) -> None:
        self.state.all.append(str(count))

    @command
    def sign(self) -> None:
        self.state.all.append(current_context().get("user", "nobody"))

    @command
    def forward(self, to: str, line: str) -> None:
        self.send(self.get(ask_child, to).start(to, line))

    @query
    def lines(self) -> list[str]:
        return self.state.all


class Room(ShardedActor, name="sending.room"):
    @command
    async def enter(self) -> None:
        pass


@workflow(name="sending.write")
async def write(run: Run, pad: str, line: str) -> None:
    await run.get(Pad, pad).note(line)


@workflow(name="sending.ask_child")
async def ask_child(run: Run, pad: str, line: str) -> None:
    await run.get(write, run.id)(pad, line)
    await run.get(Pad, pad).note("after the child")


@workflow(name="sending.wait")
async def wait(run: Run, first: str) -> str:
    return first + await run.wait(str)


@step(name="sending.whose")
def whose() -> dict[str, str]:
    return dict(current_context())


@step(name="sending.shout")
def shout(text: str) -> str:
    return text.upper()


@step(name="sending.broken")
def broken() -> None:
    raise KeyError("a bug")


@pytest.fixture(scope="module")
def client(postgres):
    url = f"{postgres.url}&schema={quote(SCHEMA)}"
    with Client(lambda: ActorSystem(url, shards=4, operations="")) as node, Client(url) as client:
        node.run(lambda system: system.served())
        yield client


@pytest.fixture
def pad(client, request):
    return client.get(Pad, request.node.name)


@pytest.fixture
def db(postgres):
    with psycopg.connect(postgres.url, row_factory=psycopg.rows.dict_row) as connection:
        yield connection


def engine_of(postgres, make=create_engine, driver="psycopg"):
    return make(f"postgresql+{driver}://postgres@/postgres?host={postgres.directory}")


@contextmanager
def connected(kind, postgres):
    """Yield what to send on, and what to commit."""
    with ExitStack() as stack:
        engine = engine_of(postgres)
        stack.callback(engine.dispose)
        if kind in ("connection", "cursor"):
            connection = stack.enter_context(psycopg.connect(postgres.url))
            yield connection.cursor() if kind == "cursor" else connection, connection
            return
        makers = {
            "Session": lambda: Session(engine),
            "scoped_session": lambda: scoped_session(sessionmaker(engine)),
            "Connection": engine.connect,
            "raw_connection": engine.raw_connection,
        }
        connection = makers[kind]()
        stack.callback(connection.close)
        yield connection, connection


@pytest.mark.parametrize("kind", ["connection", "cursor", "Session", "scoped_session", "Connection", "raw_connection"])
def test_a_command_runs_exactly_if_its_transaction_commits(client, pad, postgres, kind):
    with connected(kind, postgres) as (within, transaction):
        client.send(pad.note("undone"), within=within)
        transaction.rollback()
        client.send(pad.note("100% :a"), within=within)
        client.send(pad.note("é\0"), within=within)
        assert client(pad.lines()) == []
        transaction.commit()
    block_until(lambda: client(pad.lines()) == ["100% :a", "é\0"])


def test_an_async_session_is_refused_and_works_through_run_sync(client, pad, postgres):
    async def send():
        engine = engine_of(postgres, create_async_engine, "asyncpg")
        async with AsyncSession(engine) as session, session.begin():
            with pytest.raises(TypeError, match="run_sync"):
                client.send(pad.note("lost"), within=session)
            await session.run_sync(lambda inner: client.send(pad.note("sent"), within=inner))
        await engine.dispose()

    asyncio.run(send())
    block_until(lambda: client(pad.lines()) == ["sent"])


@pytest.mark.parametrize("kind", ["connection", "Session"])
def test_a_send_carries_the_context_in_which_it_is_made_or_else_sent(client, pad, postgres, kind):
    job = client.get(whose, kind)
    with connected(kind, postgres) as (within, transaction):
        with context(user="é\0 '%s :a"):
            made_inside = pad.sign()
        made_outside = pad.sign()
        with context(user="bob", request="r-1"):
            client.send(made_inside, within=within)
            client.send(made_outside, within=within)
            client.send(job.start(), within=within)
        client.send(pad.sign(), within=within)
        transaction.commit()
    block_until(lambda: client(pad.lines()) == ["é\0 '%s :a", "bob", "nobody"])
    block_until(lambda: client(job.status()).phase == "done")
    assert client(job.result()) == {"user": "bob", "request": "r-1"}


def test_a_later_row_of_the_transaction_does_not_inherit_the_context(client, pad, db, request):
    with context(user="ann"):
        client.send(pad.sign(), within=db)
    table = psycopg.sql.Identifier(SCHEMA, "inbox").as_string()
    db.execute(f"INSERT INTO {table}(type, id, command) VALUES ('sending.pad', '{request.node.name}', 'sign')")
    db.commit()
    block_until(lambda: client(pad.lines()) == ["ann", "nobody"])


def test_a_send_to_a_journal_that_awaits_its_upgrade_runs_after_it(postgres, db):
    schema = postgres.new_schema()
    with Client(lambda: ActorSystem(f"{postgres.url}&schema={schema}", shards=2, operations="")) as client:
        pad = client.get(Pad, "a")
        assert client(pad.lines()) == []
        db.execute(f"ALTER TABLE {schema}.inbox DROP COLUMN context")
        with context(user="ann"):
            client.send(pad.sign(), within=db)
        db.commit()
        db.execute(f"ALTER TABLE {schema}.inbox ADD COLUMN context text")
        db.commit()
        block_until(lambda: client(pad.lines()) == ["nobody"])


@pytest.mark.parametrize("name", ["", "on_the_server"])
def test_a_send_leaves_the_rows_of_the_callers_cursor(client, pad, db, name):
    with db.cursor(name) as cursor:
        for row in cursor.execute("SELECT generate_series(1, 3)::text AS line"):
            client.send(pad.note(row["line"]), within=cursor)
    db.commit()
    block_until(lambda: client(pad.lines()) == ["1", "2", "3"])


def test_a_session_sees_a_send_as_a_write_of_its_orm(client, pad, postgres):
    """zope.sqlalchemy commits only then."""
    writes = []
    with connected("Session", postgres) as (session, _):
        event.listen(session, "do_orm_execute", lambda state: writes.append(state.is_orm_statement and state.is_insert))
        client.send(pad.note("a"), within=session)
    assert writes == [True]


def test_arguments_arrive_as_in_a_direct_call(client, pad, db):
    at = datetime(2030, 3, 1, tzinfo=ZoneInfo("Europe/Berlin"))
    values = at, Decimal("1.10"), {10: -0.0, 2: float("inf"), 1: 1e30}, b"\0\xff", {"zz": 1.0, "a": None}
    client.send(pad.exactly(*values), within=db)
    client.send(pad.doubled(2), within=db)
    db.commit()
    block_until(lambda: client(pad.lines()) == [repr(values), "4"])


@settings(suppress_health_check=list(HealthCheck), deadline=None, max_examples=50)
@given(st.text(), st.dictionaries(st.integers(-9, 9), st.floats()), st.binary())
def test_generated_arguments_survive_the_column(postgres, text, sizes, data):
    pad = Client("memory://").get(Pad, "a")
    with psycopg.connect(postgres.url) as db:
        for call in (pad.note(text), pad.exactly(datetime.fromisoformat("2030-01-01"), Decimal(1), sizes, data, text)):
            call.close()
            [stored] = db.execute("SELECT %s::jsonb::text", [posted_arguments(call)]).fetchone()
            _, args = posted_call(entity_type_of(Pad), call.handler.name, stored)
            assert repr(args) == repr(call.args)


def test_runs_and_jobs_are_started_and_steered(client, db):
    first, second, third, fourth = (client.get(wait, id) for id in "abcd")
    job = client.get(shout.delayed(timedelta(milliseconds=1)), "a")
    for call in (
        first.with_attributes(customer="ann").start("a"),
        first.signal("1"),
        second.signal("2", start=second.start("b")),
        third.start("c"),
        third.cancel(),
        fourth.start("old"),
        fourth.replace("d"),
        fourth.terminate("enough"),
        job.start("hi"),
    ):
        client.send(call, within=db)
    db.commit()
    block_until(
        lambda: all(client(each.status()).phase in ("done", "refused") for each in (first, second, third, fourth, job))
    )
    assert client(first.result()) == "a1"
    assert client(first.status()).attributes == {"customer": "ann"}
    assert client(second.result()) == "b2"
    assert "cancelled" in client(third.status()).why
    assert "enough" in client(fourth.status()).why
    assert client(job.result()) == "HI"


def test_what_cannot_be_sent_is_refused_and_leaves_the_transaction_usable(client, pad, db, postgres):
    used = pad.note("once")
    client.send(used, within=db)
    for error, text, make in (
        (TypeError, "line", lambda: pad.note(5)),
        (TypeError, "cannot be stored", pad.lines),
        (TypeError, "cannot be stored", client.get(Room, "a").enter),
        (TypeError, "cannot be stored", lambda: atomically(pad.note("a"), pad.note("b"))),
        (TypeError, "cannot wait", client.get(wait, "a").result),
        (ValueError, "idempotency key", lambda: pad.note.options(idempotency_key="k")("a")),
        (ValueTooLarge, "in the inbox", lambda: pad.note("\0" * 800_000)),
        (RuntimeError, "already used", lambda: used),
    ):
        with pytest.raises(error, match=text):
            client.send(make(), within=db)
    with pytest.raises(TypeError, match="Engine has no transaction"):
        client.send(pad.note("a"), within=engine_of(postgres))
    with pytest.raises(ConfigurationError, match="PostgreSQL"):
        Client("memory://").send(pad.note("a"), within=db)
    db.commit()
    block_until(lambda: client(pad.lines()) == ["once"])


def test_a_connection_to_another_database_with_a_journal_is_refused(client, pad, db):
    elsewhere = Client(f"postgresql:///template1?host=/nonexistent&schema={quote(SCHEMA)}")
    with pytest.raises(ConfigurationError, match="journal's database 'template1'"):
        elsewhere.send(pad.note("astray"), within=db)
    with db.pipeline():
        client.send(pad.note("a"), within=db)
    db.commit()
    block_until(lambda: client(pad.lines()) == ["a"])


def test_only_partition_0_takes_rows(postgres):
    home, other = schema_urls(postgres, 2)
    create_journal([home, other])
    table = f"{other.rpartition('=')[2]}.inbox"
    with psycopg.connect(postgres.url, autocommit=True) as db:
        with pytest.raises(psycopg.errors.CheckViolation, match="use_the_inbox_of_partition_0"):
            db.execute(f"INSERT INTO {table}(type, id, command) VALUES ('sending.pad', 'p', 'note')")
        # Earlier releases have created partitions without the constraint.
        db.execute(f"ALTER TABLE {table} DROP CONSTRAINT use_the_inbox_of_partition_0")
        astray = Client(other)
        with pytest.raises(ConfigurationError, match="partition 0"):
            astray.send(astray.get(Pad, "p").note("astray"), within=db)
        with Client(lambda: ActorSystem(home)) as client:
            pad = client.get(Pad, "p")
            client.send(pad.note("a"), within=db)
            block_until(lambda: client(pad.lines()) == ["a"])


def test_rows_in_another_partitions_inbox_are_reported(postgres, tmp_path):
    home, other = schema_urls(postgres, 2)
    create_journal([home, other])
    table = f"{other.rpartition('=')[2]}.inbox"
    assert "inbox" not in CliRunner().invoke(journal, ["check", home]).output
    with psycopg.connect(postgres.url, autocommit=True) as db:
        # Earlier releases have created partitions without the constraint.
        db.execute(f"ALTER TABLE {table} DROP CONSTRAINT use_the_inbox_of_partition_0")
        db.execute(f"INSERT INTO {table}(type, id, command) VALUES ('sending.pad', 'p', 'note')")
    checked = CliRunner().invoke(journal, ["check", home])
    assert checked.exit_code == 0
    assert "inbox of partition 1 has rows" in checked.output
    copied = CliRunner().invoke(journal, ["copy", home, f"sqlite:///{tmp_path}/copy.db"])
    assert isinstance(copied.exception, ConfigurationError)
    assert "partition 1" in str(copied.exception)
    with capture_logs() as lines, Client(lambda: ActorSystem(home)) as client:
        client.run(lambda system: system.served())
        block_until(lambda: "inbox.wrong_partition" in [line["event"] for line in lines])


def test_a_role_that_may_only_insert_can_send(client, pad, db):
    schema = psycopg.sql.Identifier(SCHEMA).as_string()
    db.execute("CREATE ROLE sending_website")
    db.execute(f"GRANT USAGE ON SCHEMA {schema} TO sending_website")
    db.execute(f"GRANT INSERT ON {schema}.inbox TO sending_website")
    db.execute("SET LOCAL ROLE sending_website")
    client.send(pad.note("a"), within=db)
    db.execute("RESET ROLE")
    db.execute("DROP OWNED BY sending_website")
    db.execute("DROP ROLE sending_website")
    db.commit()
    block_until(lambda: client(pad.lines()) == ["a"])


def test_sending_does_not_connect_the_client(client, pad, db):
    absent = Client(f"postgresql:///absent?host=/nonexistent&schema={quote(SCHEMA)}")
    absent.send(pad.note("a"), within=db)
    db.commit()
    block_until(lambda: client(pad.lines()) == ["a"])


@pytest.fixture(params=["postgresql", "sqlite"])
def in_test(request, postgres):
    engine = engine_of(postgres) if request.param == "postgresql" else create_engine("sqlite://")
    with engine.connect() as connection:
        yield connection
    engine.dispose()


def test_a_delivery_in_memory_waits_for_messages_and_child_runs(client, pad, in_test):
    client(pad.note("real"))
    with in_memory(client, in_test) as deliver:
        assert client(pad.lines()) == []
        for number in range(12):
            client.send(pad.note(str(number)), within=in_test)
        client.send(pad.forward("other", "a"), within=in_test)
        client.send(client.get(wait, "w").start("a"), within=in_test)
        deliver()
        assert client(client.get(Pad, "other").lines()) == ["a", "after the child"]
        assert client(pad.lines()) == [str(number) for number in range(12)]
        client.send(client.get(wait, "w").signal("b"), within=in_test)
        deliver()
        assert client(client.get(wait, "w").status()).phase == "done"
    assert client(pad.lines()) == ["real"]


def test_a_delivery_in_memory_has_the_senders_context(client, pad, in_test):
    with in_memory(client, in_test) as deliver:
        client.send(pad.sign(), within=in_test)
        with context(user="ann"):
            client.send(pad.sign(), within=in_test)
        with context(user="the test"):
            deliver()
        assert client(pad.lines()) == ["nobody", "ann"]


def test_a_delivery_in_memory_works_on_asyncpg(client, pad, postgres):
    async def send():
        engine = engine_of(postgres, create_async_engine, "asyncpg")
        async with engine.connect() as connection:
            with ExitStack() as stack:
                deliver = await connection.run_sync(lambda inner: stack.enter_context(in_memory(client, inner)))
                async with AsyncSession(connection, join_transaction_mode="create_savepoint") as session:
                    await session.run_sync(lambda inner: client.send(pad.note("undone"), within=inner))
                    await session.rollback()
                    await session.run_sync(lambda inner: client.send(pad.note("sent"), within=inner))
                    await session.commit()
                await connection.run_sync(lambda _: deliver())
                assert await asyncio.to_thread(client, pad.lines()) == ["sent"]
        await engine.dispose()

    asyncio.run(send())


def test_arguments_are_serialized_in_memory_too(client, pad, db):
    sizes = {2: 1.0, 1: 2.0}
    values = datetime(2030, 3, 1, tzinfo=ZoneInfo("Europe/Berlin")), Decimal("1.10"), sizes, b"", None
    expected = repr(values)
    with in_memory(client, db) as deliver:
        client.send(pad.exactly(*values), within=db)
        sizes.clear()
        deliver()
        assert client(pad.lines()) == [expected]


def test_a_delivery_in_memory_raises_what_a_node_would_only_log(client, pad, db):
    with in_memory(client, db, timeout_s=1) as deliver:
        client.send(pad.note("nonsense"), within=db)
        with pytest.raises(Rejected, match="nonsense"):
            deliver()
        client.send(client.get(broken, "a").start(), within=db)
        with pytest.raises(AssertionError, match="a bug"):
            deliver()


def test_a_rejection_in_memory_loses_no_other_call(client, pad, db):
    with in_memory(client, db) as deliver:
        client.send(pad.note("nonsense"), within=db)
        client.send(client.get(write, "a").start("other", "a"), within=db)
        with pytest.raises(Rejected, match="nonsense"):
            deliver()
        assert client(client.get(Pad, "other").lines()) == ["a"]


def test_a_rollback_around_a_delivery_in_memory_repeats_no_call(client, pad, db):
    with in_memory(client, db) as deliver:
        client.send(pad.note("a"), within=db)
        with db.transaction(force_rollback=True):
            deliver()
        client.send(pad.note("b"), within=db)
        deliver()
        assert client(pad.lines()) == ["a", "b"]
