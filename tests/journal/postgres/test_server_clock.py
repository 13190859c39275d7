"""A node does not start with a clock that would leave its entities far ahead."""

import time

import pytest

from actorkit import ActorSystem
from actorkit._node.config import SystemSettings
from actorkit.clock import SystemClock
from actorkit.errors import ConfigurationError
from actorkit.persistence.settings import PersistenceSettings

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]


async def test_a_clock_that_is_a_day_ahead_is_refused_unless_allowed(postgres, monkeypatch):
    url = f"{postgres.url}&schema={postgres.new_schema()}"
    monkeypatch.setattr(SystemClock, "wall_us", lambda _: int((time.time() + 86_400) * 1e6))
    with pytest.raises(ConfigurationError, match="clocks_differ_max_s"):
        await ActorSystem(url, shards=1).start()
    settings = SystemSettings(persistence=PersistenceSettings(clocks_differ_max_s=90_000))
    async with ActorSystem(url, settings=settings) as system:
        await system.served()
