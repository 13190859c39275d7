"""The HTTP client of ``sale``, and its balancer. It shares the cores with the nodes, so it parses little."""

import asyncio
import re
import time
from typing import Any, NamedTuple, cast

import msgspec

from examples.capacity_service.replay.hints import OwnerHints

REFUSED = 1
"""In place of a status: the request was not sent, because no connection could be opened."""
BROKEN = 2
"""In place of a status: the connection ended before the answer, or no answer came within ``ANSWER_MAX_S``."""
ANSWER_MAX_S = 30.0
IDLE_MAX_S = 30.0
"""Less than the service's limit, so that the service never closes a connection under a new request."""
HEALTH_EVERY_S = 0.2

_LENGTH = re.compile(rb"Content-Length: (\d+)")
_SERVED_BY = re.compile(rb"Served-By: (\S+)")
_OWNER = re.compile(rb"Pool-Owner: (\S+)")
_POST = b"POST %b HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Length: %d\r\n%b\r\n%b"


class Answer(NamedTuple):
    status: int
    head: bytes = b""
    body: bytes = b""


def get(path: str) -> bytes:
    return f"GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode()


def post(path: str, body: Any, headers: bytes = b"") -> bytes:
    encoded = msgspec.json.encode(body)
    return _POST % (path.encode(), len(encoded), headers, encoded)


class _Connection(asyncio.Protocol):
    def __init__(self) -> None:
        self.used_s = 0.0
        self._received = bytearray()
        self._answer: asyncio.Future[Answer] | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)

    async def send(self, request: bytes) -> Answer:
        if self.transport.is_closing():
            return Answer(REFUSED)
        loop = asyncio.get_running_loop()
        self._answer = loop.create_future()
        self.transport.write(request)
        limit = loop.call_later(ANSWER_MAX_S, self.transport.abort)
        try:
            return await self._answer
        finally:
            limit.cancel()
            self.used_s = time.monotonic()

    def data_received(self, data: bytes) -> None:
        self._received += data
        body_at = self._received.find(b"\r\n\r\n") + 4
        length = _LENGTH.search(self._received, 0, body_at)
        if length is None or len(self._received) < body_at + int(length[1]):
            return
        whole = bytes(self._received)
        self._received.clear()
        if b"Connection: close" in whole[:body_at]:
            self.transport.close()
        self._finish(Answer(int(whole[9:12]), whole[:body_at], whole[body_at:]))

    def connection_lost(self, exc: Exception | None) -> None:
        self._finish(Answer(BROKEN))

    def _finish(self, answer: Answer) -> None:
        if self._answer is not None and not self._answer.done():
            self._answer.set_result(answer)


class Backend:
    """Keep-alive connections to one port, with one request in flight on each."""

    def __init__(self, port: int) -> None:
        self.is_ready = False
        self._port = port
        self._idle: list[_Connection] = []

    async def send(self, request: bytes) -> Answer:
        try:
            connection = await self._connection()
        except OSError:
            self.is_ready = False
            return Answer(REFUSED)
        answer = await connection.send(request)
        self._idle.append(connection)
        return answer

    async def _connection(self) -> _Connection:
        while self._idle:
            connection = self._idle.pop()
            if not connection.transport.is_closing() and time.monotonic() - connection.used_s < IDLE_MAX_S:
                return connection
            connection.transport.close()
        _, connection = await asyncio.get_running_loop().create_connection(_Connection, "127.0.0.1", self._port)
        return connection

    async def watch(self) -> None:
        """Follow ``/health/ready`` until cancelled."""
        while True:
            await self.check()
            await asyncio.sleep(HEALTH_EVERY_S)

    async def check(self) -> bool:
        answer = await self.send(get("/health/ready"))
        self.is_ready = answer.status == 200
        return self.is_ready


class Balancer:
    """Sends to the ready nodes in turn, or to all if none is ready. It never repeats a request that it has sent.

    With ``follow_hints``, a request about one pool goes to the pool's last known owner while that node is ready.
    """

    def __init__(self, backends: list[Backend], *, follow_hints: bool = True) -> None:
        self.backends = backends
        self._turn = 0
        self._follow_hints = follow_hints
        self._hints: OwnerHints[Backend] = OwnerHints()

    def ready(self) -> list[Backend]:
        return [backend for backend in self.backends if backend.is_ready]

    async def send(self, request: bytes, pool_id: str = "") -> Answer:
        for _ in self.backends:
            backend = self._choose(pool_id)
            answer = await backend.send(request)
            if self._follow_hints:
                # A request that was refused or broken has no headers, so its node is forgotten.
                served_by = _header(_SERVED_BY, answer)
                self._hints.learn(backend, served_by=served_by, pool_id=pool_id, owner=_header(_OWNER, answer))
            if answer.status != REFUSED:
                return answer
        return Answer(REFUSED)

    def _choose(self, pool_id: str) -> Backend:
        owner = self._hints.owner_of(pool_id)
        if owner is not None and owner.is_ready:
            return owner
        choices = self.ready() or self.backends
        self._turn += 1
        return choices[self._turn % len(choices)]


def _header(pattern: re.Pattern[bytes], answer: Answer) -> str:
    found = pattern.search(answer.head)
    return "" if found is None else found[1].decode()
