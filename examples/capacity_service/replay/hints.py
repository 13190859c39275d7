"""Owner hints, which let a client send a request straight to the node that owns its pool.

``Served-By`` has the token of the node that answered, and ``Pool-Owner`` the token of the pool's owner. A client learns
which address has which token from the answers of the addresses that it knows. Every node serves every pool, so a stale
hint costs one hop between nodes.
"""

from collections import OrderedDict
from collections.abc import Hashable
from typing import Final

POOLS_MAX: Final = 200_000
"""The number of pools whose owners a client remembers; about 250 bytes each."""


class OwnerHints[N: Hashable]:
    """What a client has learned from the two headers. ``N`` is the client's handle for a node, such as its URL."""

    def __init__(self, pools_max: int = POOLS_MAX) -> None:
        self._pools_max = pools_max
        self._owners: OrderedDict[str, str] = OrderedDict()
        """The token of each pool's owner, the least recently answered pool first."""
        self._nodes: dict[str, N] = {}
        """The nodes by token. Each node has at most one entry."""

    def owner_of(self, pool_id: str) -> N | None:
        """Return the node that last owned the pool, or ``None`` if it is unknown or has failed since."""
        return self._nodes.get(self._owners.get(pool_id, ""))

    def learn(self, node: N, *, served_by: str, pool_id: str = "", owner: str = "") -> None:
        """Record the headers of an answer from ``node``. An empty token stands for a missing header."""
        if self._nodes.get(served_by) != node:
            self.forget(node)
            if served_by:
                self._nodes[served_by] = node
        if not pool_id:
            return
        self._owners.pop(pool_id, None)
        if owner:
            self._owners[pool_id] = owner
        if len(self._owners) > self._pools_max:
            self._owners.popitem(last=False)

    def forget(self, node: N) -> None:
        """Stop following hints to a node that has failed, until it answers again."""
        self._nodes = {token: known for token, known in self._nodes.items() if known != node}
