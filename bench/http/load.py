"""A load generator for HTTP/1.1 in a process of its own: so many connections, one request in flight on each.

It parses no more of an answer than it must, so that the server is what is measured. Prints one line of JSON.
"""

import asyncio
import json
import os
import sys
import time
from typing import cast

import uvloop

FOLLOWERS = 200


class Connection(asyncio.Protocol):
    """Sends the next request as soon as the answer to the last one is complete."""

    def __init__(self, requests: list[bytes], start: int, load: Load) -> None:
        self.requests = requests
        self.next = start
        self.load = load
        self.buffer = b""
        self.transport: asyncio.Transport | None = None
        self.sent_s = 0.0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        self.send()

    def send(self) -> None:
        assert self.transport is not None
        self.sent_s = time.perf_counter()
        request = self.requests[self.next % len(self.requests)]
        if self.load.keyed:
            request = request.replace(b"\r\n", b"\r\nIdempotency-Key: %b\r\n" % os.urandom(16).hex().encode(), 1)
        self.transport.write(request)
        self.next += 1

    def data_received(self, data: bytes) -> None:
        self.buffer += data
        head, blank, body = self.buffer.partition(b"\r\n\r\n")
        if not blank:
            return
        length_at = head.lower().index(b"content-length:") + 15
        length = int(head[length_at:].split(b"\r\n", 1)[0])
        if len(body) < length:
            return
        self.buffer = b""
        self.load.answered(head[9:12] == b"200", time.perf_counter() - self.sent_s)
        if self.load.running:
            self.send()

    def connection_lost(self, exc: Exception | None) -> None:
        if self.load.running:
            self.load.lost += 1


class Follower(asyncio.Protocol):
    """Counts the events of a stream."""

    def __init__(self, load: Load) -> None:
        self.load = load

    def data_received(self, data: bytes) -> None:
        self.load.events += data.count(b"data: ")


class Load:
    """The count."""

    def __init__(self, keyed: bool) -> None:
        self.keyed = keyed
        self.events = 0
        self.running = True
        self.right = 0
        self.wrong = 0
        self.lost = 0
        self.latencies_s: list[float] = []

    def answered(self, right: bool, latency_s: float) -> None:
        self.right += right
        self.wrong += not right
        self.latencies_s.append(latency_s)


async def generate(
    port: int, path: str, bodies: list[str], connections: int, seconds: float, keyed: bool = False, followed: str = ""
) -> dict[str, float]:
    """Requests a second, and how long they took. ``{}`` in the path stands for the number of the body.

    Without bodies, the requests are GETs. ``count`` is their number, or that of the events of the stream ``followed``.
    """
    requests = [
        f"POST {path.format(number)} HTTP/1.1\r\nHost: 127.0.0.1:{port}\r\nContent-Type: application/json\r\n"
        f"Content-Length: {len(body)}\r\n\r\n{body}".encode()
        for number, body in enumerate(bodies)
    ]
    head = f"HTTP/1.1\r\nHost: 127.0.0.1:{port}\r\n"
    requests = requests or [f"GET {path} {head}\r\n".encode()]
    load = Load(keyed)
    loop = asyncio.get_running_loop()
    for _ in range(FOLLOWERS if followed else 0):
        transport, _ = await loop.create_connection(lambda: Follower(load), "127.0.0.1", port)
        transport.write(f"GET {followed} {head}Accept: text/event-stream\r\n\r\n".encode())
    begin_s = time.perf_counter()
    for number in range(connections):
        start = number * len(requests) // connections
        await loop.create_connection(lambda start=start: Connection(requests, start, load), "127.0.0.1", port)
    await asyncio.sleep(seconds)
    load.running = False
    took_s = time.perf_counter() - begin_s
    load.latencies_s.sort()
    return {
        "per_second": load.right / took_s,
        "count": load.events if followed else load.right,
        "wrong": load.wrong + load.lost,
        "p50_ms": load.latencies_s[len(load.latencies_s) // 2] * 1e3,
        "p99_ms": load.latencies_s[len(load.latencies_s) * 99 // 100] * 1e3,
    }


if __name__ == "__main__":
    print(json.dumps(uvloop.run(generate(**json.load(sys.stdin)))))
