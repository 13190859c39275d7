"""Incoming: whoever has sent a call hears how it ended, or that the connection has."""

import asyncio
import re
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from actorkit._base.ids import PersistenceId, shard_of
from actorkit.errors import MessageTooLarge, OutcomeUnknown, Overloaded
from actorkit.persistence.calls import Call, Handler
from actorkit.persistence.declaration import entity_type_of
from actorkit.persistence.handling.stamps import Stamps
from actorkit.sharding.incoming import Incoming
from actorkit.sharding.messages import RemoteCall, RemoteReply, RemoteReturn
from tests.persistence.actors import Account
from tests.support.waiting import spin_until

SHARDS = 4
HANDLERS = entity_type_of(Account).handlers
PID = PersistenceId("account", "a")
SHARD = shard_of(str(PID), SHARDS)
CALL = RemoteCall(7, SHARD, 1, PID.type, PID.id, "put", HANDLERS["put"].signature.encode((1, "")), "c-1", 1.0)


class _Region:
    """Takes calls, and lets the test end them."""

    is_stopping = False

    stamps = Stamps()

    def __init__(self, *, admitting: bool) -> None:
        self.entered: list[Call[Any]] = []
        self.here: dict[PersistenceId, Any] = {}
        self.memory = self
        self.shards = [SimpleNamespace(number=number, served_tenure=admitting or None) for number in range(SHARDS)]

    def handler(self, entity_type: str, name: str) -> Handler:
        return HANDLERS[name]

    def shard_of(self, stream: str) -> SimpleNamespace:
        return self.shards[shard_of(stream, SHARDS)]

    def begin(self, call: Call[Any]) -> asyncio.Future[Any]:
        call.progress, call.begun_s, call.bucket = "queued", 0.0, {}
        call.future = asyncio.get_running_loop().create_future()
        self.entered.append(call)
        return call.future


class _Wire:
    """Remoting that takes what it is told to take."""

    address = "here:1"

    def __init__(self, *, admitting: bool = True) -> None:
        self.filled = 0.0
        """How full the line is, in times of its bounds."""
        self.reply_max_bytes = 100_000
        self.sent: list[msgspec.Struct] = []
        self.region = _Region(admitting=admitting)
        region: Any = self.region
        remoting: Any = self
        Incoming(region, remoting, clock_rate_error=0.05)

    def register(self, message_type: type[RemoteCall], receive: Callable[[Any, RemoteCall], None]) -> None:
        self.call = partial(receive, SimpleNamespace(address="x"))

    def send(self, address: str, message: msgspec.Struct, fill: float = 1.0) -> bool:
        if isinstance(message, RemoteReply) and len(message.reply) > self.reply_max_bytes:
            raise MessageTooLarge("shard-reply", len(message.reply), self.reply_max_bytes)
        if self.filled < fill:
            self.sent.append(message)
        return self.filled < fill

    def full(self, address: str, fill: float = 1.0) -> Overloaded:
        return Overloaded(f"what waits for {address}", limit=int(1_000 * fill))

    def replies(self) -> list[RemoteReply]:
        return [message for message in self.sent if isinstance(message, RemoteReply)]


@pytest.mark.parametrize(
    ("handler", "filled", "kind"),
    [
        ("notes", 0.4, None),
        ("notes", 0.5, "overloaded"),
        ("note", 3.9, None),
        ("note", 4.0, "outcome-unknown"),
    ],
)
async def test_a_large_reply_waits_for_room_if_a_command_was_executed_for_it_and_is_made_again_if_none_was(
    handler: str, filled: float, kind: str | None
) -> None:
    wire = _Wire()
    arguments = HANDLERS[handler].signature.encode(("n",) if handler == "note" else ())
    wire.call(msgspec.structs.replace(CALL, handler=handler, arguments=arguments))
    wire.filled = filled
    wire.region.entered[0].reply(["x" * 2_000])
    await asyncio.sleep(0)
    [reply] = wire.replies()
    assert (reply.failure and reply.failure.kind) == kind


@pytest.mark.parametrize("progress", ["queued", "running"])
async def test_each_way_that_a_call_ends_gives_one_reply_in_that_order(progress) -> None:
    wire = _Wire()
    for number in range(4):
        wire.call(msgspec.structs.replace(CALL, number=number))
    replied, failed, expired, withdrawn = wire.region.entered
    expired.progress = progress
    withdrawn.withdraw()
    expired.expire()
    failed.fail(Overloaded("a queue", limit=1))
    replied.reply(1)
    for call in wire.region.entered:
        call.reply(2)
    await asyncio.sleep(0)
    assert [(reply.number, reply.failure and reply.failure.kind) for reply in wire.replies()] == [
        (2, "unavailable" if progress == "queued" else "outcome-unknown"),
        (1, "overloaded"),
        (0, None),
    ]


async def test_a_reply_that_crashes_does_not_hold_up_the_next(monkeypatch) -> None:
    wire, reported = _Wire(), []
    monkeypatch.setattr(asyncio.get_running_loop(), "call_exception_handler", reported.append)
    send = wire.send
    wire.send = lambda address, message, fill: 1 / message.number and send(address, message, fill)
    for number in range(2):
        wire.call(msgspec.structs.replace(CALL, number=number))
        wire.region.entered[number].reply(1)
    await spin_until(wire.replies)
    assert [reply.number for reply in wire.replies()] == [1]
    assert [type(each["exception"]) for each in reported] == [ZeroDivisionError]


async def test_a_small_reply_is_sent_however_much_waits_already() -> None:
    wire = _Wire()
    wire.call(CALL)
    wire.filled = 1_000_000.0
    wire.region.entered[0].reply(1)
    await asyncio.sleep(0)
    assert [reply.failure for reply in wire.replies()] == [None]


async def test_a_call_for_a_shard_that_is_not_its_entitys_is_refused_whether_it_is_in_memory_or_not() -> None:
    wrong = msgspec.structs.replace(CALL, shard=(SHARD + 1) % SHARDS)
    wire = _Wire()
    for _ in range(2):
        wire.call(wrong)
        wire.call(CALL)
        wire.region.here[PID] = SimpleNamespace(pid=PID, shard=SimpleNamespace(number=SHARD))
    assert len(wire.region.entered) == 2
    replies = wire.replies()
    assert [reply.failure is not None and reply.failure.kind for reply in replies] == ["unavailable"] * 2
    assert all("number of shards" in str(reply.failure) for reply in replies)


async def test_a_call_is_answered_whatever_reading_its_arguments_raises(monkeypatch: pytest.MonkeyPatch) -> None:
    def check(*_: bytes) -> None:
        raise AssertionError

    monkeypatch.setattr(HANDLERS["put"].signature, "decode_sent", check)
    wire = _Wire()
    wire.call(CALL)
    [reply] = wire.replies()
    assert reply.failure is not None
    assert reply.failure.kind == "unavailable"
    assert "AssertionError" in reply.failure.why


async def test_a_return_is_sent_however_much_waits_already() -> None:
    wire = _Wire(admitting=False)
    wire.filled = 1_000_000.0
    wire.call(CALL)
    await asyncio.sleep(0)
    assert [type(message) for message in wire.sent] == [RemoteReturn]


async def test_a_reply_that_is_too_large_to_travel_is_an_unknown_outcome_and_says_so() -> None:
    wire = _Wire()
    wire.reply_max_bytes = 0
    wire.call(CALL)
    wire.region.entered[0].reply(1)
    await asyncio.sleep(0)
    (reply,) = wire.sent
    assert isinstance(reply, RemoteReply)
    assert reply.failure is not None
    assert isinstance(reply.failure.error(), OutcomeUnknown)
    assert re.search("reply .*sent", reply.failure.why)
