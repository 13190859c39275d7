"""Deterministic simulation of nodes, their store, the network and faults. One seed determines a whole run.

Start with `World`. `swarm` generates fault plans. `SimulatedLoop` alone is asyncio on virtual time.
`CpuSettings` and `spend_cpu` make nodes slow.
"""

from actorkit.testing.simulation.clients import Client as Client
from actorkit.testing.simulation.cpu import CpuSettings
from actorkit.testing.simulation.faults import CATALOGUE, Fault, FaultPlan, swarm
from actorkit.testing.simulation.faults import FaultKind as FaultKind
from actorkit.testing.simulation.loop import SimulatedLoop as SimulatedLoop
from actorkit.testing.simulation.loop import spend_cpu
from actorkit.testing.simulation.network import NetworkSettings
from actorkit.testing.simulation.node import Node as Node
from actorkit.testing.simulation.node import NodeSettings
from actorkit.testing.simulation.process import Process as Process
from actorkit.testing.simulation.store import StoreSettings
from actorkit.testing.simulation.world import World

__all__ = [
    "CATALOGUE",
    "CpuSettings",
    "Fault",
    "FaultPlan",
    "NetworkSettings",
    "NodeSettings",
    "StoreSettings",
    "World",
    "spend_cpu",
    "swarm",
]
