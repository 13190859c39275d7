"""Deterministic simulation of nodes, their store, the network and faults. One seed determines a whole run.

Start with `World`. `swarm` generates fault plans. `SimulatedLoop` alone is asyncio on virtual time.
`CpuSettings` and `spend_cpu` make nodes slow.
"""

from actorkit.testing.simulation.cpu import CpuSettings
from actorkit.testing.simulation.faults import CATALOGUE, Fault, FaultPlan
from actorkit.testing.simulation.loop import spend_cpu
from actorkit.testing.simulation.node import NodeSettings
from actorkit.testing.simulation.world import World

__all__ = ["CATALOGUE", "CpuSettings", "Fault", "FaultPlan", "NodeSettings", "World", "spend_cpu"]
