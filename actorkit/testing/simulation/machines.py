"""Machines: the nodes, the store and the network of a world, which are what faults are injected into."""

from __future__ import annotations

from collections import Counter

from actorkit.testing.simulation.loop import SimulatedLoop
from actorkit.testing.simulation.network import Network, NetworkSettings
from actorkit.testing.simulation.node import Node, NodeSettings
from actorkit.testing.simulation.randomness import stream
from actorkit.testing.simulation.store import SimulatedStore, StoreSettings
from actorkit.testing.simulation.trace import WorldTrace

__all__ = ["Machines"]


class Machines:
    """The parts of a world, on one loop and from one seed. ``World`` adds running, clients and findings."""

    def __init__(
        self, seed: int, store: StoreSettings, network: NetworkSettings, *, time_max_s: float, lines_kept: int
    ) -> None:
        self.seed = seed
        self.heal_at_s = 0.0
        """The time when the plan that is being followed, which begins when the nodes are up, is over."""
        self.loop = SimulatedLoop(time_max_s=time_max_s)
        self.trace = WorldTrace(lambda: self.loop.now_s, kept=lines_kept)
        self.loop.on_crumbs = self.trace.crumbs
        note = self.trace.note
        self.did: Counter[str] = Counter()
        """The real effects of each kind of fault: messages lost, processes ended, writes failed, clocks set."""
        self.network = Network(self.loop, stream(seed, "network"), settings=network, note=note, did=self.did)
        self.store = SimulatedStore(self.loop, stream(seed, "store"), settings=store, note=note, did=self.did)
        self.nodes: list[Node] = []

    def add_nodes(self, count: int, settings: NodeSettings) -> None:
        """Adds nodes, named from ``node-1`` on, without starting them."""
        for _ in range(count):
            name = f"node-{len(self.nodes) + 1}"
            self.nodes.append(Node(name, settings, self.seed, self.store, self.network, self.trace))

    def node(self, name: str) -> Node:
        return next(node for node in self.nodes if node.name == name)
