"""The Kafka sink against Apache's broker. ``test_topics`` has the quick tests."""

import asyncio
import logging

import aiokafka
import pytest
from aiokafka.admin import AIOKafkaAdminClient, NewTopic
from structlog.testing import capture_logs

from actorkit import ActorSystem
from actorkit._node.admin.projections import dead_letters
from actorkit.projection import Projections, ProjectionSettings, on
from actorkit.projection.kafka import CloudEvent, KafkaSink
from actorkit.projection.logs.reading import heads_of
from actorkit.projection.tools.verifying_topics import verify_topic
from tests.projection.apache_kafka import PASSWORD, Kafka
from tests.projection.boxes import Box, Other, Put
from tests.projection.broker import numbers_by_entity
from tests.projection.kit import cli
from tests.projection.topics import CARD, SHOWN, Payments, by_name, login, put, reported
from tests.support.waiting import PATIENCE_S, until

pytestmark = [pytest.mark.slow, pytest.mark.heavy, pytest.mark.timeout(600)]


class Boxes(KafkaSink, name="boxes", topic="boxes", events=[Other]):
    @on(Put)
    def put(self, event: Put) -> CloudEvent | None:
        return None if event.what == "private" else CloudEvent("com.example.put", {"n": event.number})


SINK = None


@pytest.fixture(scope="module")
def kafka(tmp_path_factory):
    kafka = Kafka(tmp_path_factory.mktemp("kafka"))
    try:
        kafka.start()
        yield kafka
    finally:
        kafka.close()


@pytest.fixture
async def system():
    async with ActorSystem("memory://", shards=2, entities=[Box]) as system:
        yield system


@pytest.fixture
def database(tmp_path):
    return f"sqlite:///{tmp_path}/sinks.db"


def sink_of(topic, address, **options):
    class Puts(KafkaSink, topic=topic, name=f"kafka_{topic}", events=[Put]): ...

    return Puts(address, **options)


async def has_brokers(kafka, count):
    async with aiokafka.AIOKafkaProducer(bootstrap_servers=kafka.address) as producer:
        return len(producer.client.cluster.brokers()) == count


async def create(kafka, topic, leaders=(1,), **configs):
    # The request goes to any broker that the cluster lists, even if that has just died.
    await until(lambda: has_brokers(kafka, max(leaders)))
    replicas = {partition: [leader] for partition, leader in enumerate(leaders)}
    admin = AIOKafkaAdminClient(bootstrap_servers=kafka.address)
    await admin.start()
    try:
        answer = await admin.create_topics([NewTopic(topic, -1, -1, replicas, configs)])
    finally:
        await admin.close()
    assert [error for _, error, *_ in answer.topic_errors] == [0]


async def messages(kafka, topic, partition=0):
    found = []
    wanted = aiokafka.TopicPartition(topic, partition)
    async with aiokafka.AIOKafkaConsumer(bootstrap_servers=kafka.address, auto_offset_reset="earliest") as consumer:
        consumer.assign([wanted])
        end = (await consumer.end_offsets([wanted]))[wanted]
        while len(found) < end:
            found.append(await consumer.getone())
    return found


async def test_a_model_is_published_with_its_masks_and_aliases(kafka, system, database):
    await create(kafka, "payments")
    await system.get(Box, "a").put(1, CARD)
    sink = Payments(kafka.address)
    async with Projections(system, database, [sink]) as sinks:
        await sinks.caught_up(sink, deadline_s=PATIENCE_S)
    assert [each.value for each in await messages(kafka, "payments")] == [SHOWN]


@pytest.mark.parametrize("topic", ["plain", "idempotent"])
async def test_a_busy_entity_needs_few_round_trips(kafka, system, database, topic):
    class Batches(aiokafka.metrics.ProducerMetricsCollector):
        count = 0

        def on_batch_dispatched(self, *, attempt, **_):
            # Further attempts only wait for the broker to open the new topic.
            self.count += attempt == 1

    await create(kafka, topic)
    await put(system, ["busy"], range(1_000))
    batches = Batches()
    options = {"enable_idempotence": True, "compression_type": "gzip"} if topic == "idempotent" else {}
    sink = sink_of(topic, kafka.address, metrics_collector=batches, **options)
    async with Projections(system, database, [sink]) as sinks:
        await sinks.caught_up(sink, deadline_s=PATIENCE_S)
    assert numbers_by_entity(await messages(kafka, topic)) == {"busy": list(range(1_000))}
    assert 0 < batches.count <= 20


@pytest.mark.parametrize("is_idempotent", [False, True])
async def test_an_event_that_is_too_large_stops_only_its_entity(kafka, system, database, is_idempotent):
    topic = f"small_{is_idempotent}".lower()
    await create(kafka, topic, **{"max.message.bytes": "3000"})
    await put(system, "ab", range(30))
    await system.get(Box, "a").put(30, "x" * 3_000)
    await put(system, "ab", range(31, 60))
    sink = sink_of(topic, kafka.address, enable_idempotence=is_idempotent)
    async with Projections(system, database, [sink]) as sinks:
        await sinks.caught_up(sink, deadline_s=PATIENCE_S)
        assert [(each.entity, each.sequence) for each in await dead_letters(sinks.engine)] == [("trouble.box/a", 31)]
    assert numbers_by_entity(await messages(kafka, topic)) == {"a": [*range(30)], "b": [*range(30), *range(31, 60)]}


async def test_a_wrong_password_or_certificate_is_named(kafka, system, database, caplog):
    def tls(**files):
        return {"security_protocol": "SSL", "ssl_context": kafka.context(**files)}

    caplog.set_level(logging.DEBUG, "aiokafka")
    await create(kafka, "guarded")
    await put(system, ["a"], [1])
    wrong = [
        (kafka.login, login("wrong-password"), "rejects the user name, password"),
        (kafka.login, login(PASSWORD) | {"sasl_mechanism": "SCRAM-SHA-256"}, "Correct sasl_mechanism"),
        (kafka.address, login(PASSWORD), "Correct sasl_mechanism or security_protocol"),
        (kafka.tls, tls(trusts="theirs"), "the broker's certificate is not trusted"),
        (kafka.tls, tls(shows="theirs"), "the client's certificate"),
        (kafka.tls, tls(shows=None), "the client's certificate"),
    ]
    with capture_logs() as logs:
        for address, options, words in wrong:
            sink = sink_of("guarded", address, **options)
            async with Projections(system, database, [sink]) as sinks:
                await reported(sinks, sink, words)
                assert await dead_letters(sinks.engine) == []
            with pytest.raises(ConnectionError, match=words):
                await verify_topic(system.store, sink, await heads_of(system.store))
        for address, options in [(kafka.login, login(PASSWORD)), (kafka.tls, tls())]:
            await put(system, ["a"], [2])
            sink = sink_of("guarded", address, **options)
            async with Projections(system, database, [sink]) as sinks:
                await sinks.caught_up(sink, deadline_s=PATIENCE_S)
    assert numbers_by_entity(await messages(kafka, "guarded")) == {"a": [1, 2, 2]}
    assert "-password" not in caplog.text + repr(logs)


async def test_a_partition_without_a_leader_neither_repeats_nor_delays_the_others(kafka, system, database, request):
    async def has_arrived(count):
        return len(await messages(kafka, "halved")) >= count

    request.addfinalizer(lambda: kafka.kill(2))
    await asyncio.to_thread(kafka.start, 2)
    await create(kafka, "halved", leaders=(1, 2))
    ids = ["a", "b", "c", "unlucky-1", "unlucky-2"]
    # The only broker that the sink is given dies. A shard gets many more events than fit into memory.
    sink = sink_of("halved", kafka.second, partitioner=by_name)
    async with Projections(system, database, [sink], settings=ProjectionSettings(events_max=50)) as sinks:
        await put(system, ids, range(10))
        await sinks.caught_up(sink, deadline_s=PATIENCE_S)
        kafka.kill(2)
        await put(system, ids, range(10, 15))
        await until(lambda: has_arrived(3 * 15))
        await put(system, ids, range(15, 200))
        await until(lambda: has_arrived(3 * 200))
        await reported(sinks, sink, "partition 1 of the topic halved")
        await asyncio.to_thread(kafka.start, 2)
        await sinks.caught_up(sink, deadline_s=PATIENCE_S)
        assert await dead_letters(sinks.engine) == []
    assert numbers_by_entity(await messages(kafka, "halved")) == {id: list(range(200)) for id in ids[:3]}
    unlucky = numbers_by_entity(await messages(kafka, "halved", 1))
    assert [list(dict.fromkeys(unlucky[id])) for id in ids[3:]] == [list(range(200))] * 2


async def test_a_topic_survives_a_killed_broker_and_a_lost_one_is_refilled(kafka, tmp_path, database, monkeypatch):
    async def restart(*, empty):
        kafka.kill()
        await asyncio.to_thread(kafka.start, empty=empty)

    async def write():
        await asyncio.gather(*(system.get(Box, str(n % 20)).put(n) for n in range(200)))

    await create(kafka, "boxes", leaders=(1, 1, 1))
    journal = f"sqlite:///{tmp_path}/j.db"
    sink = Boxes(kafka.address)
    monkeypatch.setitem(globals(), "SINK", sink)
    verify = database, "verify", f"{__name__}:SINK", "--journal", journal
    settings = ProjectionSettings(tell_timeout_s=5)
    async with ActorSystem(journal) as system, Projections(system, database, [sink], settings=settings) as sinks:
        await system.get(Box, "a").put(1, "private")
        await system.get(Box, "a").other(1)
        await sinks.caught_up(sink)
        await write()
        await restart(empty=False)
        await write()
        await sinks.caught_up(sink)
        result = await cli(*verify)
        assert (result.exit_code, result.output[:19]) == (0, "401 events compared"), result.output
        assert "delay exceeds" in (await cli(*verify, "--lag-max-s", "0.001")).output
        await restart(empty=True)
        await write()
        await sinks.caught_up(sink)
        assert "is missing" in (await cli(*verify)).output
        await cli(database, "rebuild", "boxes", "--yes")
        result = await cli(*verify)
        assert (result.exit_code, result.output[:19]) == (0, "601 events compared"), result.output
