"""A Kafka broker with one topic of one partition, which speaks just enough of the protocol for aiokafka."""

import asyncio
import struct
from contextlib import asynccontextmanager

PRODUCE, FETCH, OFFSETS, METADATA, VERSIONS = 0, 1, 2, 3, 18
SPOKEN = {PRODUCE: 3, FETCH: 4, OFFSETS: 1, METADATA: 1, VERSIONS: 0}
UNKNOWN_TOPIC, TOO_LARGE, NOT_ENOUGH_REPLICAS, NOT_AUTHORIZED = 3, 10, 19, 29


def text(value):
    return struct.pack(">h", len(value)) + value


class Broker:
    def __init__(self, topic):
        self.topic, self.port = text(topic.encode()), 0
        self.topic_error = self.produce_error = 0
        self.batch_max_bytes = 1 << 20
        self.batches, self.count, self.rejected = [], 0, 0

    @property
    def address(self):
        return f"127.0.0.1:{self.port}"

    @asynccontextmanager
    async def running(self):
        server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        self.port = server.sockets[0].getsockname()[1]
        try:
            yield self
        finally:
            server.close()

    async def _serve(self, reader, writer):
        try:
            while True:
                request = await reader.readexactly(int.from_bytes(await reader.readexactly(4)))
                body = self._answer(
                    int.from_bytes(request[:2]), request.partition(self.topic)[2], self.topic in request
                )
                writer.write(struct.pack(">i", len(body) + 4) + request[4:8] + body)
        except (asyncio.IncompleteReadError, OSError):
            pass
        finally:
            writer.close()

    def _answer(self, kind, rest, names_topic):
        """``rest`` is the request after the topic's name."""
        one, partition = struct.pack(">i", 1), struct.pack(">i", 1) + self.topic + struct.pack(">ii", 1, 0)
        if kind == VERSIONS:
            return struct.pack(">hi", 0, len(SPOKEN)) + b"".join(struct.pack(">3h", k, v, v) for k, v in SPOKEN.items())
        if kind == METADATA:
            brokers = one + one + text(b"127.0.0.1") + struct.pack(">ihi", self.port, -1, 1)
            partitions = bytes(4) if self.topic_error else struct.pack(">ih6i", 1, 0, 0, 1, 1, 1, 1, 1)
            topic = struct.pack(">h", self.topic_error) + self.topic + b"\0" + partitions
            return brokers + (one + topic if names_topic else bytes(4))
        if kind == PRODUCE:
            batch, offset = rest[12:], self.count
            error = self.produce_error or (TOO_LARGE if len(batch) > self.batch_max_bytes else 0)
            self.rejected += bool(error)
            if not error:
                self.batches.append((offset, struct.pack(">q", offset) + batch[8:]))
                self.count += int.from_bytes(batch[57:61])
            return partition + struct.pack(">hqqi", error, offset, -1, 0)
        (asked,) = struct.unpack(">q", rest[8:16])
        if kind == OFFSETS:
            return partition + struct.pack(">hqq", 0, -1, self.count if asked == -1 else 0)
        data = b"".join(batch for offset, batch in self.batches if offset >= asked)
        return bytes(4) + partition + struct.pack(">hqqii", 0, self.count, self.count, -1, len(data)) + data
