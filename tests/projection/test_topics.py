"""What the Kafka sink publishes, and how, against a broker in process. ``test_kafka`` uses Apache's."""

import logging
import math
from collections import deque
from dataclasses import dataclass
from typing import Annotated, Any

import pydantic
import pytest
from structlog.testing import capture_logs

from actorkit import ActorSystem, Event, PersistentActor, State, applies, command
from actorkit._node.admin.projections import dead_letters
from actorkit.errors import DeclarationError
from actorkit.projection import Projections, ProjectionSettings, kafka, on
from actorkit.projection.kafka import CloudEvent, KafkaSink
from actorkit.projection.logs.reading import heads_of
from actorkit.projection.running import sink as running
from actorkit.projection.tools.verifying_topics import verify_topic
from tests.projection.boxes import Box, Put
from tests.projection.broker import Broker
from tests.projection.topics import CARD, SHOWN, Payment, Payments, by_name, login, put, reported
from tests.support.waiting import PATIENCE_S, until

Masked = Annotated[str, pydantic.PlainSerializer(lambda _: "****")]


@dataclass
class Card:
    number: Masked


@dataclass
class Envelope:
    content: Any


class Charged(Event):
    number: Masked


class Nothing(State):
    @applies(Charged)
    def charged(self, event: Charged) -> None: ...


class Till(PersistentActor[Nothing, Charged]):
    @command
    def charge(self) -> None:
        self.emit(Charged(CARD))


class Puts(KafkaSink, topic="puts", name="topic_puts", events=[Put]): ...


class Fixed(KafkaSink, topic="puts", name="topic_fixed"):
    data = None

    @on(Put)
    def put(self, event: Put) -> CloudEvent:
        return CloudEvent("com.example.fixed", self.data)


@pytest.fixture
async def system():
    async with ActorSystem("memory://", shards=1, entities=[Box]) as system:
        yield system


@pytest.fixture
async def broker():
    async with Broker("puts", partitions=2).running() as broker:
        yield broker


@pytest.fixture
def database(tmp_path):
    return f"sqlite:///{tmp_path}/sinks.db"


@pytest.fixture
def quick_retries(monkeypatch, quick_checks):
    monkeypatch.setattr(kafka, "_AGAIN_S", 0.05)


async def message_of(system, sink):
    await system.get(Box, "a").put(1, CARD)
    [record] = await system.store.read_stream("trouble.box/a", after=0, limit=1)
    return sink.make_output(ProjectionSettings()).message(record)


def publishing(data, address="unused"):
    sink = Fixed(address, fetch_max_wait_ms=10)
    sink.data = data
    return sink


async def test_a_model_is_published_with_its_masks_and_aliases(system):
    assert (await message_of(system, Payments("unused"))).value == SHOWN


class Signed(Payment):
    signature: bytes


async def test_the_bytes_of_a_model_are_published_as_text(system):
    signed = Signed(card_number=CARD, signature=b"ab")
    assert b'"signature":"ab"' in (await message_of(system, publishing(signed))).value


async def test_a_dumped_model_has_base64_and_keeps_its_masks(system):
    dumped = Signed(card_number=CARD, signature=b"\xff\x00\x9c").model_dump()
    message = await message_of(system, publishing(dumped))
    assert message.value == b'{"card_number":"****9999","signature":"/wCc","length":16}'


async def test_a_model_keeps_its_masks_inside_other_values(system):
    data = {"recent": Envelope(deque([Payment(card_number=CARD)]))}
    assert (await message_of(system, publishing(data))).value == b'{"recent":{"content":[%b]}}' % SHOWN


@pytest.mark.parametrize("data", [Card(CARD), {"cards": [Card(CARD)]}, Envelope((Card(CARD),))])
async def test_a_mask_that_would_be_ignored_fails_the_event(system, data):
    with pytest.raises(DeclarationError, match=r"Card\.number"):
        await message_of(system, publishing(data))


async def test_an_event_with_such_a_mask_is_refused_at_the_start(system, database):
    class Charges(KafkaSink, name="charges", topic="charges", events=[Charged]): ...

    with pytest.raises(DeclarationError, match=r"Charged\.number"):
        Projections(system, database, [Charges("unused")])


async def test_an_infinity_is_not_published_as_null(system):
    with pytest.raises(ValueError, match="JSON"):
        await message_of(system, publishing({"price": math.inf}))


async def test_an_event_that_replaces_a_lost_one_has_another_id(system):
    lost = dict((await message_of(system, Puts("unused"))).headers)
    async with ActorSystem("memory://", shards=1, entities=[Box]) as restored:
        new = dict((await message_of(restored, Puts("unused"))).headers)
    assert new["ce_sequence"] == lost["ce_sequence"]
    assert new["ce_id"] != lost["ce_id"]


@pytest.mark.thorough
async def test_verify_accepts_a_set_in_another_order_but_no_other_items(system, database):
    await put(system, ["a"], [1])
    async with Broker("puts").running() as broker:
        sink = publishing({"tags": ["x", "y"]}, broker.address)
        async with Projections(system, database, [sink]) as sinks:
            await sinks.caught_up(sink)
        sink.data = {"tags": ["y", "x"]}
        assert (await verify_topic(system.store, sink, await heads_of(system.store))).faults == []
        sink.data = {"tags": ["y", "z"]}
        assert len((await verify_topic(system.store, sink, await heads_of(system.store))).faults) == 1


async def test_a_busy_entity_needs_few_round_trips(system, broker, database):
    await put(system, ["busy"], range(1_000))
    sink = Puts(broker.address)
    async with Projections(system, database, [sink]) as sinks:
        await sinks.caught_up(sink)
    assert broker.numbers() == {"busy": list(range(1_000))}
    assert broker.produce_requests <= 20


@pytest.mark.parametrize("limit", ["broker", "max_request_size"])
async def test_nothing_overtakes_an_event_that_is_too_large(system, broker, database, limit):
    sink = Puts(broker.address, partitioner=by_name, max_request_size=3_000)
    if limit == "broker":
        broker.batch_max_bytes = 3_000
        sink = Puts(broker.address, partitioner=by_name)
    await put(system, "ab", range(20))
    await system.get(Box, "a").put(20, "x" * 3_000)
    await put(system, "ab", range(20, 40))
    async with Projections(system, database, [sink]) as sinks:
        await sinks.caught_up(sink)
        assert [(each.entity, each.sequence) for each in await dead_letters(sinks.engine)] == [("trouble.box/a", 21)]
    assert broker.numbers() == {"a": list(range(20)), "b": list(range(40))}


@pytest.mark.parametrize("is_known", [True, pytest.param(False, marks=pytest.mark.thorough)])
async def test_a_partition_without_a_leader_neither_repeats_nor_delays_the_others(
    system, broker, database, quick_retries, is_known
):
    ids = ["unlucky-1", "a", "unlucky-2", "b"]
    sink = Puts(broker.address, partitioner=by_name, request_timeout_ms=2_000)
    if is_known:
        broker.without_leader = {1}
    # Many more events follow the first one that waits than fit into memory.
    async with Projections(system, database, [sink], settings=ProjectionSettings(events_max=20)) as sinks:
        await put(system, ["a", "b"], [0])
        await until(lambda: broker.count == 2)
        broker.without_leader = {1}
        await put(system, ["unlucky-1", "unlucky-2"], [0])
        for number in range(1, 20):
            await put(system, ids, [number])
        await until(lambda: broker.count >= 40)
        await reported(sinks, sink, "partition 1 of the topic puts")
        assert {each.state for each in await dead_letters(sinks.engine)} == {"retry"}
    assert broker.numbers() == {"a": list(range(20)), "b": list(range(20))}
    async with Projections(system, database, [sink]) as sinks:
        await reported(sinks, sink, "it has no leader")
        broker.without_leader = set()
        await sinks.caught_up(sink, deadline_s=PATIENCE_S)
        assert await dead_letters(sinks.engine) == []

        async def is_withdrawn():
            return await sinks.problem(sink) == ""

        # The retry of the letters has delivered the events. The report ends with the sink's next read.
        await until(is_withdrawn)
    assert broker.numbers() == {id: list(range(20)) for id in ids}


@pytest.mark.thorough
async def test_the_sink_waits_once_too_many_entities_lack_a_leader(
    system, broker, database, quick_retries, monkeypatch
):
    monkeypatch.setattr(running, "_POSTPONED_MAX", 5)
    ids = [f"unlucky-{number}" for number in range(30)]
    await put(system, ids, [1])
    broker.without_leader = {1}
    sink = Puts(broker.address, partitioner=by_name)
    with capture_logs() as logs:
        async with Projections(system, database, [sink], settings=ProjectionSettings(events_max=5)) as sinks:
            await until(lambda: [each["event"] for each in logs].count("projection.waits") >= 3)
            assert len(await dead_letters(sinks.engine)) == 5
            broker.without_leader = set()
            await sinks.caught_up(sink, deadline_s=PATIENCE_S)
    assert broker.numbers() == {id: [1] for id in ids}


@pytest.mark.thorough
async def test_a_topic_without_any_leader_gets_no_letters(system, broker, database, quick_retries):
    await put(system, ["a", "unlucky"], [1])
    broker.without_leader = {0, 1}
    sink = Puts(broker.address, partitioner=by_name)
    async with Projections(system, database, [sink]) as sinks:
        await reported(sinks, sink, "it has no leader")
    async with Projections(system, database, [sink]) as sinks:
        assert await dead_letters(sinks.engine) == []
        broker.without_leader = set()
        await sinks.caught_up(sink, deadline_s=PATIENCE_S)
    assert broker.numbers() == {"a": [1], "unlucky": [1]}


@pytest.mark.thorough
async def test_a_password_that_changes_under_a_running_sink_is_named(system, broker, database, quick_retries):
    sink = Puts(broker.address, request_timeout_ms=500, connections_max_idle_ms=50, **login(broker.password))
    async with Projections(system, database, [sink]) as sinks:
        await put(system, ["a"], [1])
        await sinks.caught_up(sink, deadline_s=PATIENCE_S)
        broker.password = "another"
        await until(lambda: not broker.connections)
        await put(system, ["a"], [2])
        await reported(sinks, sink, "password")


async def test_a_wrong_password_is_named_and_never_logged(system, broker, database, quick_retries, caplog):
    caplog.set_level(logging.DEBUG, "aiokafka")
    await put(system, ["a"], [1])
    sink = Puts(broker.address, **login("hunter2"))
    with capture_logs() as logs:
        async with Projections(system, database, [sink]) as sinks:
            problem = await reported(sinks, sink, "password")
            broker.password = "hunter2"
            await sinks.caught_up(sink, deadline_s=PATIENCE_S)
    assert "hunter2" not in problem + repr(logs) + caplog.text
    assert broker.numbers() == {"a": [1]}
