"""Compares a Kafka topic with the journal, for completeness, order and delay. The topic is indexed on disk."""

from __future__ import annotations

import sqlite3
from collections.abc import Mapping
from contextlib import closing
from hashlib import sha256
from typing import Any, Final, NamedTuple

import aiokafka
from aiokafka.errors import KafkaError

from actorkit.journal.protocols import Store
from actorkit.projection.kafka import KafkaSink, Topic, described, options_for

__all__ = ["TopicReport", "verify_topic"]

_PAGE: Final = 1_000
_FAULTS_MAX: Final = 100
_SILENT_MAX_MS: Final = 30_000
_FIND: Final = "SELECT min(time_ms), min(CASE WHEN number > ? THEN number END) FROM seen WHERE id = ? AND digest = ?"


class TopicReport(NamedTuple):
    events: int
    delay_max_s: float
    """The longest time from an event to its first message."""
    faults: list[str]
    """The first hundred."""


async def verify_topic(store: Store, sink: KafkaSink, heads: Mapping[int, int]) -> TopicReport:
    """Checks that the topic has each entity's events up to these positions, in order. Repeats are allowed."""
    topic, faults, events, delay_s = Topic(sink, 0), list[str](), 0, 0.0
    with closing(sqlite3.connect("")) as index:
        index.execute("CREATE TABLE seen (number INTEGER PRIMARY KEY, id BLOB, digest BLOB, time_ms INTEGER)")
        try:
            await _read_topic(sink, index)
        except KafkaError as error:
            raise ConnectionError(f"The topic {sink.topic} cannot be read: {described(error)}") from error
        index.execute("CREATE INDEX by_id ON seen (id)")
        for shard, head in heads.items():
            last: dict[str, int] = {}
            for after in range(0, head, _PAGE):
                for record in await store.read_logs({shard: (after, min(after + _PAGE, head))}):
                    id = f"{record.stream}/{record.sequence}"
                    try:
                        message = topic.message(record) if topic.sources.wants(record) else None
                    except Exception as error:  # noqa: BLE001 - whatever the handler raises
                        faults.append(f"{id} cannot be translated: {error!r}")
                        continue
                    if message is None:
                        continue
                    events += 1
                    wanted = last.get(record.stream, 0), id.encode(), sha256(message.value).digest()
                    time_ms, number = index.execute(_FIND, wanted).fetchone()
                    if number is None:
                        faults.append(f"{id} is {'missing or has other data' if time_ms is None else 'out of order'}")
                    else:
                        last[record.stream], delay_s = number, max(delay_s, time_ms / 1e3 - record.time_us / 1e6)
                del faults[_FAULTS_MAX:]
    return TopicReport(events, delay_s, faults)


async def _read_topic(sink: KafkaSink, index: sqlite3.Connection) -> None:
    # Without a group, the consumer gets all partitions and moves nobody's offsets.
    options = options_for(aiokafka.AIOKafkaConsumer, sink) | {"auto_offset_reset": "earliest", "group_id": None}
    consumer: Any = aiokafka.AIOKafkaConsumer(sink.topic, **options)
    try:
        await consumer.start()
        partitions = list(consumer.assignment())
        ends = await consumer.end_offsets(partitions) if partitions else dict[Any, int]()
        for partition, end in ends.items():
            while await consumer.position(partition) < end:
                batch = (await consumer.getmany(partition, timeout_ms=_SILENT_MAX_MS)).get(partition, ())
                if not batch and await consumer.position(partition) < end:
                    raise ConnectionError(f"The topic {sink.topic} cannot be read: the broker does not answer")
                rows = [(dict(m.headers).get("ce_id"), sha256(m.value or b"").digest(), m.timestamp) for m in batch]
                index.executemany("INSERT INTO seen VALUES (NULL, ?, ?, ?)", rows)
    finally:
        await consumer.stop()
