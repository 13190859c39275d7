"""A Kafka broker with one topic, which speaks just enough of the protocol for aiokafka.

Only partition 0 can be read through the protocol. ``apache_kafka`` starts the real broker.
"""

import asyncio
import json
import struct
from collections import defaultdict
from contextlib import asynccontextmanager

from aiokafka.record import MemoryRecords

PRODUCE, FETCH, OFFSETS, METADATA, HANDSHAKE, VERSIONS, LOGIN = 0, 1, 2, 3, 17, 18, 36
SPOKEN = {PRODUCE: 3, FETCH: 4, OFFSETS: 1, METADATA: 1, HANDSHAKE: 1, VERSIONS: 0, LOGIN: 0}
UNKNOWN_TOPIC, NOT_LEADER, TOO_LARGE, NOT_ENOUGH_REPLICAS, NOT_AUTHORIZED, LOGIN_FAILED = 3, 6, 10, 19, 29, 58


def text(value):
    return struct.pack(">h", len(value)) + value


def array(items):
    return struct.pack(">i", len(items)) + b"".join(items)


def numbers_by_entity(messages):
    numbers = defaultdict(list)
    for message in messages:
        numbers[message.key.decode().partition("/")[2]].append(json.loads(message.value)["number"])
    return numbers


class Broker:
    def __init__(self, topic, partitions=1):
        self.topic = text(topic.encode())
        self.partitions = partitions
        self.port = 0
        self.password = "right"
        self.topic_error = self.produce_error = 0
        self.without_leader = set()
        self.latency_s = 0
        self.batch_max_bytes = 1 << 20
        self.batches = []
        self.count = self.rejected = self.produce_requests = self.connections = 0

    @property
    def address(self):
        return f"127.0.0.1:{self.port}"

    def messages(self):
        return [message for _, batch in self.batches for message in MemoryRecords(batch).next_batch()]

    def numbers(self):
        return numbers_by_entity(self.messages())

    @asynccontextmanager
    async def running(self):
        server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        self.port = server.sockets[0].getsockname()[1]
        try:
            yield self
        finally:
            server.close()

    async def _serve(self, reader, writer):
        self.connections += 1
        try:
            while True:
                request = await reader.readexactly(int.from_bytes(await reader.readexactly(4)))
                body = self._answer(request)
                await asyncio.sleep(self.latency_s)
                writer.write(struct.pack(">i", len(body) + 4) + request[4:8] + body)
        except asyncio.IncompleteReadError, OSError:
            pass
        finally:
            self.connections -= 1
            writer.close()

    def _answer(self, request):
        kind = int.from_bytes(request[:2])
        rest = request.partition(self.topic)[2]
        if kind == VERSIONS:
            return bytes(2) + array([struct.pack(">3h", k, v, v) for k, v in SPOKEN.items()])
        if kind == HANDSHAKE:
            return bytes(2) + array([text(b"PLAIN")])
        if kind == LOGIN:
            error = 0 if request.endswith(b"\0" + self.password.encode()) else LOGIN_FAILED
            return struct.pack(">h", error) + text(b"") + bytes(4)
        if kind == METADATA:
            brokers = array([struct.pack(">i", 1) + text(b"127.0.0.1") + struct.pack(">ih", self.port, -1)])
            partitions = [] if self.topic_error else [self._described(each) for each in range(self.partitions)]
            topic = struct.pack(">h", self.topic_error) + self.topic + b"\0" + array(partitions)
            return brokers + struct.pack(">i", 1) + array([topic] if self.topic in request else [])
        if kind == PRODUCE:
            self.produce_requests += 1
            return array([self.topic + array(list(self._produce(rest[4:])))]) + bytes(4)
        partition = array([self.topic + array([bytes(4)])])
        (asked,) = struct.unpack(">q", rest[8:16])
        if kind == OFFSETS:
            return partition + struct.pack(">hqq", 0, -1, self.count if asked == -1 else 0)
        data = b"".join(batch for offset, batch in self.batches if offset >= asked)
        return bytes(4) + partition + struct.pack(">hqqii", 0, self.count, self.count, -1, len(data)) + data

    def _described(self, partition):
        leader = -1 if partition in self.without_leader else 1
        return struct.pack(">h6i", 0, partition, leader, 1, 1, 1, 1)

    def _produce(self, rest):
        while rest:
            partition, size = struct.unpack(">ii", rest[:8])
            batch = rest[8 : 8 + size]
            rest = rest[8 + size :]
            offset = self.count
            error = self.produce_error or (TOO_LARGE if size > self.batch_max_bytes else 0)
            if partition in self.without_leader:
                error = NOT_LEADER
            self.rejected += bool(error)
            if not error:
                self.batches.append((offset, struct.pack(">q", offset) + batch[8:]))
                self.count += int.from_bytes(batch[57:61])
            yield struct.pack(">ihqq", partition, error, offset, -1)
