from actorkit.testing.simulation.loop import SimulatedLoop
from tests.support.loops import virtual_time

pytest_asyncio_loop_factories = virtual_time(SimulatedLoop, except_in=("test_websocket*", "test_releases"))
