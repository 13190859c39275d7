import pytest

from actorkit.testing.simulation.loop import SimulatedLoop
from tests.support.loops import virtual_time
from tests.support.selection import folder_marks

pytest_itemcollected = folder_marks(pytest.mark.core)
pytest_asyncio_loop_factories = virtual_time(SimulatedLoop, except_in=("test_websocket*", "test_releases"))
