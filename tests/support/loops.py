"""Event loops on virtual time, and the hook by which a folder's ``conftest.py`` chooses one for its async tests."""

import asyncio
from collections.abc import Callable, Mapping

import pytest

from actorkit.testing.simulation.loop import SimulatedLoop

LoopFactory = Callable[[], asyncio.AbstractEventLoop]


class VirtualLoop(SimulatedLoop):
    """Waiting costs nothing. Waiting for ever fails the test, and so does an unhandled exception."""

    def close(self) -> None:
        super().close()
        assert not self.unhandled, f"exceptions that nobody handled: {self.unhandled}"


class BoundedLoop(VirtualLoop):
    """Fails a test after six virtual hours. A node renews its leases for ever, so its loop is never idle."""

    def __init__(self) -> None:
        super().__init__(time_max_s=6 * 3600)


def virtual_time(
    loop: LoopFactory = BoundedLoop, *, except_in: tuple[str, ...] = ()
) -> Callable[[pytest.Item], Mapping[str, LoopFactory]]:
    """Return a ``pytest_asyncio_loop_factories`` hook. Files that match a pattern of ``except_in`` get real time."""

    def loop_factories(item: pytest.Item) -> Mapping[str, LoopFactory]:
        if any(item.path.with_suffix("").match(pattern) for pattern in except_in):
            return {"asyncio": asyncio.new_event_loop}
        return {"virtual": loop}

    return loop_factories
