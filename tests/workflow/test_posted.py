"""Rows of the SQL inbox start, signal and cancel runs."""

import asyncio
import base64
import json
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal

import asyncpg
import msgspec
import pytest
from pydantic import BaseModel, Field

from actorkit import ActorSystem, Run, RunCancelled, SystemSettings, workflow
from actorkit.journal.records import Posted
from actorkit.persistence.calls import NOWHERE
from actorkit.persistence.declaration import entity_type_of
from actorkit.persistence.records import decode_outcome, decode_stored_call
from actorkit.sharding.outbox.inbox import message_of
from actorkit.sharding.settings import ShardingSettings
from tests.sharding.outbox import fruit
from tests.support.tuning import tuned


@dataclass
class Approval:
    by: str = "nobody"


class Quote(BaseModel):
    unit_price: Decimal = Field(alias="unitPrice", gt=0)


@workflow(name="posted.ship")
async def ship(run: Run, order: int, *, at: datetime | None = None) -> str:
    return f"{order} {(await run.wait(Approval, about=order)).by}"


def taken(flow, command, arguments):
    text = arguments if isinstance(arguments, str) else json.dumps(arguments)
    return message_of(Posted(1, flow.name, "r", command, text), 0, lambda _: entity_type_of(flow.runs))


def reason_of(refusal):
    return decode_outcome(refusal).rejection().reason


RUN = ship.reference(NOWHERE, "r")


@pytest.mark.parametrize(
    ("command", "arguments", "call"),
    [
        ("start", {"order": 17}, RUN.start(17)),
        ("start", {"at": 0, "order": "17"}, RUN.start(17, at=datetime(1970, 1, 1, tzinfo=UTC))),
        ("replace", {"order": 18}, RUN.replace(18)),
        ("cancel", {}, RUN.cancel()),
        ("terminate", {"reason": "x"}, RUN.terminate("x")),
        ("signal", {"name": "Approval"}, RUN.signal(Approval())),
        ("signal", {"name": "Approval", "value": {"by": "é"}, "about": 17}, RUN.signal(Approval("é"), about=17)),
        ("signal", {"name": "Quote", "value": {"unitPrice": 2.5}}, RUN.signal(Quote(unitPrice=Decimal("2.5")))),
        ("signal", {"name": "str", "value": "okay", "about": "o-17"}, RUN.signal("okay", about="o-17")),
        ("signal", {"name": "Fruit", "value": {"name": "pear"}}, RUN.signal(fruit.Fruit("pear"))),
    ],
)
def test_a_row_becomes_the_call_that_python_would_make(command, arguments, call):
    message = taken(ship, command, arguments)
    assert message.refusal is None, reason_of(message.refusal)
    assert decode_stored_call(message.call).arguments == call.encoded_args


@pytest.mark.parametrize(("command", "call"), [("start", RUN.start(17)), ("signal", RUN.signal(Approval(), about=1))])
def test_a_row_with_serialized_values_works_as_in_earlier_releases(command, call):
    text = json.dumps(msgspec.msgpack.decode(call.encoded_args), default=lambda data: base64.b64encode(data).decode())
    assert decode_stored_call(taken(ship, command, text).call).arguments == call.encoded_args


@pytest.mark.parametrize(
    ("command", "arguments", "reason"),
    [
        ("begin", {}, "A run of posted.ship has no command 'begin'. Post one of start, signal"),
        ("status", {}, "is a query"),
        ("start", {}, "missing required field `order`"),
        ("start", {"order": 1, "colour": 2}, "unknown field `colour`"),
        ("start", {"order": "many"}, "in the argument `order`"),
        ("start", [17], "Expected `object`, got `array`"),
        ("signal", {"by": "eve"}, 'is posted as {"name": "Approval", "value": {...}}'),
        ("signal", {"name": "Aproval"}, "sees no classes named 'Aproval'"),
        ("signal", {"name": "ActorSystem"}, "ActorSystem cannot be a signal"),
        ("signal", {"name": "Approval", "value": {"by": 5}}, "not a valid Approval: Expected `str`, got `int`"),
        ("signal", {"name": "Quote", "value": {"unitPrice": 0}}, "greater than 0"),
        ("signal", {"name": "str", "value": "x" * 999_500}, "too large"),
    ],
    ids=lambda value: str(value)[:20],
)
def test_an_unsuitable_row_is_dead_lettered_with_its_reason(command, arguments, reason):
    assert reason in reason_of(taken(ship, command, arguments).refusal)


def test_a_signal_class_may_be_local():
    @dataclass
    class Local:
        n: int

    @workflow(name="posted.local")
    async def local(run: Run) -> int:
        return (await run.wait(Local)).n

    message = taken(local, "signal", {"name": "Local", "value": {"n": 1}})
    assert decode_stored_call(message.call).arguments == RUN.signal(Local(1)).encoded_args


class Database:
    def __init__(self, system, connection):
        self.system, self.connection, self._seen = system, connection, 0

    async def post(self, type, id, *rows):
        async with self.connection.transaction():
            for command, arguments in rows:
                await self.connection.execute(
                    "INSERT INTO inbox(type, id, command, arguments) VALUES ($1, $2, $3, $4)",
                    type,
                    id,
                    command,
                    arguments,
                )

    async def dead_letter(self):
        while not (found := await self.system.store.read_rejected(after=self._seen, limit=1)):
            await asyncio.sleep(0.01)
        self._seen = found[0].id
        return found[0]

    async def result(self, flow, id):
        while not (await self.system.get(flow, id).status()).phase:
            await asyncio.sleep(0.01)
        return await self.system.get(flow, id).result()


@pytest.fixture
async def database(postgres):
    schema = postgres.new_schema()
    settings = SystemSettings(sharding=tuned(ShardingSettings, due_poll_s=0.2))
    async with ActorSystem(f"{postgres.url}&schema={schema}", shards=2, settings=settings) as system:
        connection = await asyncpg.connect(postgres.url, server_settings={"search_path": schema})
        yield Database(system, connection)
        await connection.close()


START = "start", '{"order": 17}'
APPROVE = "signal", '{"name": "Approval", "value": {"by": "eve"}, "about": 17}'


@pytest.mark.slow
async def test_sql_starts_signals_and_cancels_runs(database):
    await database.post(ship.name, "a", START, START, APPROVE)
    assert await database.result(ship, "a") == "17 eve"
    assert await database.system.get(ship, "a")(17) == "17 eve", "Python and SQL start the same run"
    for id, row, reason in (
        ("a", ("start", '{"order": 18}'), "was started before with other arguments"),
        ("a", APPROVE, "has already finished"),
        ("a", ("cancel", "{}"), "has already finished"),
    ):
        await database.post(ship.name, id, START, row)
        assert reason in reason_of((await database.dead_letter()).refusal)
    await database.post(ship.name, "b", APPROVE)
    assert "was never started" in reason_of((await database.dead_letter()).refusal)
    await database.post(ship.name, "b", START, ("cancel", "{}"))
    with pytest.raises(RunCancelled):
        await database.result(ship, "b")


@pytest.mark.slow
async def test_rows_that_came_before_their_code_work_when_they_are_retried(database):
    quote = '{"quote": {"unitPrice": 0}, "total": 1}'
    await database.post("posted.late", "invalid", ("start", quote))
    await database.post("posted.late", "r", ("start", '{"quote": {"unitPrice": 2}, "total": 12345678901234567890.12}'))
    await database.post("posted.late", "r", ("signal", '{"name": "Approval"}'))
    invalid, start, signal = [await database.dead_letter() for _ in range(3)]
    assert "'posted.late'" in reason_of(start.refusal)

    @workflow(name="posted.late")
    async def late(run: Run, quote: Quote, total: Decimal) -> str:
        return f"{quote.unit_price} {total} {(await run.wait(Approval)).by}"

    await database.system.store.retry_rejected(invalid.id)
    assert "greater than 0" in reason_of((await database.dead_letter()).refusal)
    await database.system.store.retry_rejected(start.id)
    while not (await database.system.get(late, "r").status()).phase:
        await asyncio.sleep(0.01)
    await database.system.store.retry_rejected(signal.id)
    assert await database.result(late, "r") == "2 12345678901234567890.12 nobody"
