"""Learns from the hints in the answers which node owns each pool, as a balancer does. No I/O."""

import re

_OWNER = re.compile(rb"\r\nPool-Owner: ([^\r]+)")
_SERVER = re.compile(rb"\r\nServed-By: ([^\r]+)")


class Owners:
    """What the answers' hints have told: the token of each pool's owner, and the port that answers under a token."""

    def __init__(self) -> None:
        self._tokens: dict[int, bytes] = {}
        self._ports: dict[bytes, int] = {}

    def learn(self, pool: int, port: int, head: bytes) -> bool:
        """Takes the head of an answer about the pool. Returns whether its owner gave the answer."""
        owner, server = _OWNER.search(head), _SERVER.search(head)
        if owner is None or server is None:
            return False
        self._tokens[pool] = owner[1]
        self._ports[server[1]] = port
        return owner[1] == server[1]

    def port_of(self, pool: int | None, default: int) -> int:
        return self._ports.get(self._tokens.get(pool), default)
