"""The driver's connection to a program, with the line protocol of ``programs/harness.py``.

Sending never blocks. Requests wait in the link while the program is down or busy, and the schedule bounds their number.
A request that was on a broken connection fails, and is not sent again.
"""

import select
import socket
import time

from bench.compare.schedule import FAILED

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
