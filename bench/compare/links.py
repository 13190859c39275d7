"""The driver's connections to a program: the line protocol of ``programs/harness.py``, and HTTP.

Sending never blocks. Requests wait in the link while the program is down or busy, and the schedule bounds their number.
A request that was on a broken connection fails, and is not sent again.
"""

from __future__ import annotations

import re
import select
import socket
import time
from collections import deque

from bench.compare.schedule import DONE, FAILED, REJECTED

Request = tuple[int, int, int]
"""The id, the key and the units."""
Reply = tuple[int, int]
"""The id and the status."""
RECONNECT_S = 0.005


def _connect(port: int) -> socket.socket | None:
    try:
        connection = socket.create_connection(("127.0.0.1", port), timeout=1)
    except OSError:
        return None
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    connection.setblocking(False)
    return connection


class LineLink:
    """One connection with any number of requests in flight."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._socket: socket.socket | None = None
        self._waiting: list[Request] = []
        self._in_flight: set[int] = set()
        self._unsent = self._received = b""

    def exchange(self, requests: list[Request], wait_s: float) -> list[Reply]:
        """Sends the requests, and waits at most ``wait_s`` for replies."""
        self._waiting += requests
        self._socket = self._socket or _connect(self._port)
        if self._socket is None:
            time.sleep(RECONNECT_S)
            return []
        self._unsent += b"".join([b"%d %d %d\n" % request for request in self._waiting])
        self._in_flight.update([request[0] for request in self._waiting])
        self._waiting.clear()
        try:
            if self._unsent:
                self._unsent = self._unsent[self._socket.send(self._unsent) :]
        except BlockingIOError:
            pass
        except OSError:
            return self._broken()
        if not select.select([self._socket], [self._socket] if self._unsent else [], [], wait_s)[0]:
            return []
        try:
            data = self._socket.recv(1 << 18)
        except OSError:
            data = b""
        if not data:
            return self._broken()
        lines, _, self._received = (self._received + data).rpartition(b"\n")
        numbers = list(map(int, lines.split()))
        self._in_flight.difference_update(numbers[::2])
        return list(zip(numbers[::2], numbers[1::2], strict=True))

    def _broken(self) -> list[Reply]:
        lost = [(id, FAILED) for id in self._in_flight]
        self.close()
        return lost

    def close(self) -> None:
        if self._socket is not None:
            self._socket.close()
        self._socket, self._unsent, self._received = None, b"", b""
        self._in_flight.clear()


class HttpLink:
    """Keep-alive connections, with one request in flight on each."""

    _HEAD = (
        b"POST /reserve HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Length: %d\r\n\r\n%b"
    )
    _RESPONSE = re.compile(rb"HTTP/1.1 (\d+).*?content-length: (\d+).*?\r\n\r\n", re.DOTALL)

    def __init__(self, port: int, connections: int) -> None:
        self._port = port
        self._connections = connections
        self._waiting: deque[Request] = deque()
        self._idle: list[socket.socket] = []
        self._busy: dict[socket.socket, tuple[int, bytes]] = {}

    def exchange(self, requests: list[Request], wait_s: float) -> list[Reply]:
        """Sends the requests, and waits at most ``wait_s`` for replies."""
        self._waiting += requests
        while self._waiting and len(self._busy) < self._connections:
            connection = self._idle.pop() if self._idle else _connect(self._port)
            if connection is None:
                wait_s = RECONNECT_S
                break
            id, key, units = self._waiting.popleft()
            body = b'{"key":%d,"units":%d}' % (key, units)
            self._busy[connection] = (id, b"")
            try:
                connection.sendall(self._HEAD % (len(body), body))
            except OSError:
                return [self._broken(connection)]
        replies = map(self._read, select.select(list(self._busy), [], [], wait_s)[0])
        return [reply for reply in replies if reply is not None]

    def _read(self, connection: socket.socket) -> Reply | None:
        id, received = self._busy[connection]
        try:
            data = connection.recv(4096)
        except OSError:
            data = b""
        if not data:
            return self._broken(connection)
        received += data
        head = self._RESPONSE.match(received)
        if head is None or len(received) < head.end() + int(head[2]):
            self._busy[connection] = (id, received)
            return None
        del self._busy[connection]
        self._idle.append(connection)
        return id, {b"200": DONE, b"409": REJECTED}.get(head[1], FAILED)

    def _broken(self, connection: socket.socket) -> Reply:
        """The server has probably died, so the idle connections are closed too."""
        for each in (connection, *self._idle):
            each.close()
        self._idle.clear()
        return self._busy.pop(connection)[0], FAILED

    def close(self) -> None:
        for connection in (*self._idle, *self._busy):
            connection.close()
        self._idle.clear()
        self._busy.clear()
