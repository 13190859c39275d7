"""A TCP proxy on loopback that lengthens every round trip: ``python -m ... DELAY_S PORT TARGET_PORT``.

Requests wait for the whole delay, and replies pass at once. That needs half as many timers as delaying both. The loop
is not asyncio's, whose timers round to milliseconds. The program prints one line, and exits when its input ends.
"""

import select
import selectors
import socket
import sys
import time
from collections import deque
from contextlib import suppress

READ_MAX_BYTES = 1 << 16
HELD_MAX = 4096
"""The proxy stops reading while it holds this many pieces."""


class Proxy:
    """Sending blocks, so both ends must keep reading. An event loop does, and PostgreSQL does between statements."""

    def __init__(self, delay_s: float, port: int, target_port: int) -> None:
        self._delay_s = delay_s
        self._target_port = target_port
        self._listener = socket.create_server(("127.0.0.1", port), backlog=256)
        self._selector = selectors.DefaultSelector()
        self._selector.register(self._listener, selectors.EVENT_READ)
        self._selector.register(sys.stdin, selectors.EVENT_READ)
        self._held: deque[tuple[float, socket.socket, bytes]] = deque()
        """When each piece is due, and where it goes. An empty piece is the end of the stream."""

    def run(self) -> None:
        while True:
            wait_s = max(0.0, self._held[0][0] - time.monotonic()) if self._held else None
            watched = [self._selector] if len(self._held) < HELD_MAX else []
            if select.select(watched, [], [], wait_s)[0]:  # Unlike epoll, select waits for microseconds.
                for key, _ in self._selector.select(0):
                    if key.fileobj is sys.stdin:
                        return
                    if key.fileobj is self._listener:
                        self._accept()
                    else:
                        self._read(key.fileobj, *key.data)
            while self._held and self._held[0][0] <= time.monotonic():
                self._send(*self._held.popleft()[1:])

    def _accept(self) -> None:
        client = self._listener.accept()[0]
        server = socket.create_connection(("127.0.0.1", self._target_port))
        for source, target in ((client, server), (server, client)):
            source.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._selector.register(source, selectors.EVENT_READ, (target, source is client))

    def _read(self, source: socket.socket, target: socket.socket, is_delayed: bool) -> None:
        data = b""
        with suppress(ConnectionError):
            data = source.recv(READ_MAX_BYTES)
        if not data:
            self._selector.unregister(source)
        if is_delayed:
            self._held.append((time.monotonic() + self._delay_s, target, data))
        else:
            self._send(target, data)

    def _send(self, target: socket.socket, data: bytes) -> None:
        """Both sockets close when both directions have ended, because nothing refers to them any more."""
        with suppress(OSError):
            if data:
                target.sendall(data)
            else:
                target.shutdown(socket.SHUT_WR)


if __name__ == "__main__":
    proxy = Proxy(float(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3]))
    print("{}", flush=True)
    proxy.run()
