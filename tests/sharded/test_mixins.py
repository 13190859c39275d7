"""The class that uses an ``async`` handler decides whether it may wait, not the class that defines it."""

import asyncio

from actorkit import ShardedActor, command


async def test_an_actor_inherits_an_async_handler_from_a_plain_mixin(system):
    class Napping:
        @command
        async def nap(self) -> int:
            await asyncio.sleep(1)
            return 1

    class Sleeper(Napping, ShardedActor): ...

    assert await system.get(Sleeper, "s").nap() == 1
