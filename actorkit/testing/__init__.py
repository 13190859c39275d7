"""Tools for tests of actors; ``docs/how-to/testing.md`` is the guide.

``given`` runs one handler without a loop, and ``to`` names those to whom it sends; ``golden_events`` keeps what a
journal of today looks like; ``Probe`` is an actor that records what it gets. ``killed_everywhere`` ends the process
of a workflow at each place where something has happened, ``replayed_everywhere`` runs its body again in other
processes, and ``faked`` stands in for a function marked with ``@step``. ``ActorSystems`` and ``SimulatedClusters`` are
what the fixtures ``actor_system`` and ``simulated_cluster`` of the package's pytest plugin give to a test.
``checkers`` judge what was recorded, ``simulation`` is the world below, and ``journal_spec``, for authors of journals,
needs pytest-asyncio.
"""

from actorkit.testing import _compat  # noqa: F401  # pyright: ignore[reportUnusedImport]
from actorkit.testing.clusters import SimulatedClient, SimulatedCluster, SimulatedClusters
from actorkit.testing.fakes import faked
from actorkit.testing.given import Given, Then, given
from actorkit.testing.golden import golden_events
from actorkit.testing.killing import Deaths, killed_everywhere
from actorkit.testing.probe import Probe
from actorkit.testing.replaying import replayed_everywhere
from actorkit.testing.requests import to
from actorkit.testing.systems import ActorSystems

__all__ = [
    "ActorSystems",
    "Deaths",
    "Given",
    "Probe",
    "SimulatedClient",
    "SimulatedCluster",
    "SimulatedClusters",
    "Then",
    "faked",
    "given",
    "golden_events",
    "killed_everywhere",
    "replayed_everywhere",
    "to",
]
