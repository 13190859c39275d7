"""Free ports for a node of the capacity service."""

import secrets
import socket


def three_free_ports() -> int:
    """The first of three in a row."""
    while True:
        first = 10_000 + secrets.randbelow(20_000)
        try:
            for port in range(first, first + 3):
                with socket.create_server(("127.0.0.1", port)):
                    pass
        except OSError:
            continue
        return first
