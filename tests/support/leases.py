"""Gives the nodes that run on real time a long lease.

With the default lease of 3 seconds, a pause of a busy machine excludes a node, and fails whichever test is running.
"""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from functools import wraps

import msgspec
import pytest

from actorkit import ActorSystem
from actorkit.cluster import ClusterSettings
from actorkit.testing.simulation.loop import SimulatedLoop
from tests.support.tuning import tuned

PATIENT = tuned(ClusterSettings, lease_s=60, patience_s=60)


@contextmanager
def long_lease(item: pytest.Item) -> Iterator[None]:
    """Replace the default ``ClusterSettings`` of each node that the test starts in this process on real time."""
    start = ActorSystem.start

    @wraps(start)
    async def start_patiently(self: ActorSystem) -> None:
        is_real_time = not isinstance(asyncio.get_running_loop(), SimulatedLoop)
        if is_real_time and self.settings.cluster == ClusterSettings():
            self.settings = msgspec.structs.replace(self.settings, cluster=PATIENT)
        await start(self)

    with pytest.MonkeyPatch.context() as patch:
        if not item.get_closest_marker("short_lease"):
            patch.setattr(ActorSystem, "start", start_patiently)
        yield
