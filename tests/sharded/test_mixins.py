"""The class that uses an ``async`` handler decides whether it may wait, not the class that defines it."""

import asyncio
import warnings

import pytest

from actorkit import PersistentActor, ShardedActor, command
from tests.sharded.actors import Items, Saved


async def test_an_actor_inherits_an_async_handler_from_a_plain_mixin(system):
    class Napping:
        @command
        async def nap(self) -> int:
            await asyncio.sleep(1)
            return 1

    class Sleeper(Napping, ShardedActor): ...

    assert await system.get(Sleeper, "s").nap() == 1


async def test_an_entity_still_runs_an_async_handler_that_was_added_to_its_mixin_later(system):
    async def ping(self) -> int:
        return 1

    class Pinging: ...

    Pinging.ping = command(ping)
    with pytest.warns(DeprecationWarning, match="async def"):

        class Pinged(Pinging, PersistentActor[Items, Saved]): ...

    assert await system.get(Pinged, "p").ping() == 1


def test_the_warning_about_an_async_handler_of_an_entity_is_raised_as_itself():
    with warnings.catch_warnings(action="error"), pytest.raises(DeprecationWarning, match="async def"):

        class Waiting(PersistentActor[Items, Saved]):
            @command
            async def wait(self) -> None: ...
