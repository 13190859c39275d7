"""A cheap HTTP client for the service's loads."""

import asyncio
import random
import re
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import uvloop

from bench.compare.processes import ANSWER_MAX_S, PeerFailed
from bench.compare.service.loads import POOLS_PER_REGION, Request
from bench.compare.service.owners import Owners

RETRIED = (429, 503, 504)
RETRY_AFTER_S = 0.05
_LENGTH = re.compile(rb"\r\nContent-Length: (\d+)")


class Answer(NamedTuple):
    status: int
    head: bytes
    body: bytes


def _wrong(status: int, body: bytes) -> PeerFailed:
    return PeerFailed(f"the service gave a wrong answer, with status {status}: {body[:300].decode()}")


class Connection(asyncio.Protocol):
    """A keep-alive connection with at most one request in flight."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._received = b""
        self._answer: asyncio.Future[Answer] | None = None

    def connection_made(self, transport: Any) -> None:
        self._transport = transport

    def ask(self, data: bytes) -> asyncio.Future[Answer]:
        self._answer = self._loop.create_future()
        self._transport.write(data)
        return self._answer

    def data_received(self, data: bytes) -> None:
        self._received += data
        head, separator, body = self._received.partition(b"\r\n\r\n")
        if separator and len(body) >= int(_LENGTH.search(head)[1]) and not self._answer.done():
            self._received = b""
            self._answer.set_result(Answer(int(head[9:12]), head, body))

    def connection_lost(self, error: Exception | None) -> None:
        if self._answer is not None and not self._answer.done():
            self._answer.set_exception(PeerFailed("the service closed a connection before it answered"))


@dataclass
class Played:
    """The outcome of a series of requests, all of which have got a valid answer."""

    requests: int = 0
    seconds: float = 0.0
    cpu_s: float = 0.0
    retries: int = 0
    latencies_s: list[float] = field(default_factory=list)
    """The time of each request until its valid answer, including retries."""
    rejected: int = 0
    """The baskets that a pool had no room for."""
    reservations: list[bytes] = field(default_factory=list)
    """The bodies of the granted reservations and baskets."""
    pools: list[bytes] = field(default_factory=list)
    """The bodies of the other answers about one pool."""

    @property
    def slowest_s(self) -> float:
        return max(self.latencies_s, default=0.0)

    def latency_ms(self, quantile: float) -> float:
        return round(sorted(self.latencies_s)[int(quantile * len(self.latencies_s))] * 1e3, 2)


class Client:
    """Each caller has a port of its own, in turn, and sends its next request as soon as it has an answer.

    After a retryable error it sends the same request again, so no outcome stays unknown.

    With ``arrivals_per_s``, the callers pause for random times, so that requests arrive at about that rate.
    """

    def __init__(self, ports: Sequence[int], callers: int, owners: Owners, *, arrivals_per_s: float = 0.0) -> None:
        self._owners = owners
        self._arrivals_per_s = arrivals_per_s
        self._ports = ports
        self._callers = callers

    def play(self, requests: Iterable[Request], seconds: float | None = None) -> Played:
        """Sends all the requests, or as many as it can begin within ``seconds``."""
        return uvloop.run(self._play(iter(requests), seconds))

    async def _play(self, requests: Iterator[Request], seconds: float | None) -> Played:
        played = Played()
        with ExitStack() as stack:
            homes = [self._ports[number % len(self._ports)] for number in range(self._callers)]
            connections = [await self._connect(stack, home) for home in homes]
            begin_s, begin_cpu_s = time.perf_counter(), time.process_time()
            until_s = begin_s + (ANSWER_MAX_S if seconds is None else seconds)
            callers = (self._call(*each, requests, until_s, played) for each in zip(homes, connections, strict=True))
            try:
                await asyncio.wait_for(asyncio.gather(*callers), until_s - begin_s + ANSWER_MAX_S)
            except TimeoutError:
                raise PeerFailed(f"a request did not succeed within {ANSWER_MAX_S:.0f} s") from None
            played.seconds = time.perf_counter() - begin_s
            played.cpu_s = time.process_time() - begin_cpu_s
        if seconds is None and next(requests, None) is not None:
            raise PeerFailed(f"the service answered only {played.requests:,} requests within {ANSWER_MAX_S:.0f} s")
        return played

    async def _connect(self, stack: ExitStack, port: int) -> Connection:
        transport, connection = await asyncio.get_running_loop().create_connection(Connection, "127.0.0.1", port)
        stack.callback(transport.close)
        return connection

    async def _call(
        self, port: int, connection: Connection, requests: Iterator[Request], until_s: float, played: Played
    ) -> None:
        for request in requests:
            if self._arrivals_per_s:
                pause_s = random.expovariate(self._arrivals_per_s / self._callers)
                if time.perf_counter() + pause_s >= until_s:
                    return
                await asyncio.sleep(pause_s)
            sent_s = time.perf_counter()
            while not self._record(request, port, await connection.ask(request.data), played):
                played.retries += 1
                await asyncio.sleep(RETRY_AFTER_S)
            answered_s = time.perf_counter()
            played.latencies_s.append(answered_s - sent_s)
            if answered_s >= until_s:
                return

    def _record(self, request: Request, port: int, answer: Answer, played: Played) -> bool:
        """Counts a valid answer. Returns false if the request must be sent again."""
        status, head, body = answer
        if status in RETRIED:
            return False
        if request.is_basket:
            if status == 200:
                played.reservations.append(body)
            elif status == 409:
                played.rejected += 1
            else:
                raise _wrong(status, body)
            played.requests += 1
            return True
        if status != 200 or (request.pool is None and body.count(b'"pool_id"') != POOLS_PER_REGION):
            raise _wrong(status, body)
        played.requests += 1
        if request.is_reservation:
            played.reservations.append(body)
            self._owners.learn(request.pool, port, head)
        elif request.pool is not None:
            played.pools.append(body)
        return True
