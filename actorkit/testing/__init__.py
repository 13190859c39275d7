"""The testing kit for entities, workflows and plain actors.

- Entities: `given` tests one handler without an event loop, `to` builds expected calls, and `golden_events` checks that
  stored events stay readable.
- Workflows: `killed_everywhere` crashes a run at every point, `replayed_everywhere` checks determinism, and `faked`
  replaces a step.
- Routes: `hosted` wraps an ASGI application for a test client.
- Applications with a `Client`: `in_memory` gives it a node, in a test that rolls its SQL transaction back.
- Whole systems: the pytest fixtures `actor_system` and `simulated_cluster` provide `ActorSystems` and
  `SimulatedClusters`, on virtual time. `Probe` is a plain actor that records its messages. `Release` loads another
  release of your application, to test a deploy.

The subpackages are `simulation` (deterministic simulation) and `checkers` (checks of recorded histories). The module
`faulty_journal` injects faults into a journal.
"""

from actorkit.testing.clusters import SimulatedClient, SimulatedCluster, SimulatedClusters
from actorkit.testing.fakes import faked
from actorkit.testing.given import Given, Then, given
from actorkit.testing.golden import golden_events
from actorkit.testing.hosting import hosted
from actorkit.testing.killing import Deaths, killed_everywhere
from actorkit.testing.probe import Probe
from actorkit.testing.releases import Release
from actorkit.testing.replaying import replayed_everywhere
from actorkit.testing.requests import to
from actorkit.testing.rolled_back import in_memory
from actorkit.testing.systems import ActorSystems

# With ``-X lazy_imports=all``, loading the module ``given`` would replace a lazy import of the function.
globals()["given"] = given

__all__ = [
    "ActorSystems",
    "Deaths",
    "Given",
    "Probe",
    "Release",
    "SimulatedClient",
    "SimulatedCluster",
    "SimulatedClusters",
    "Then",
    "faked",
    "given",
    "golden_events",
    "hosted",
    "in_memory",
    "killed_everywhere",
    "replayed_everywhere",
    "to",
]
