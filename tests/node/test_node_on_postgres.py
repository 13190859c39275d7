"""Two nodes of a cluster on one journal in PostgreSQL, whose server is killed meanwhile."""

import asyncio
from collections import Counter
from contextlib import AsyncExitStack, suppress

import asyncpg
import pytest

from actorkit import ActorkitError, ActorSystem
from tests.node.purses import Purse
from tests.support.postgres import PostgresServer

pytestmark = [pytest.mark.slow, pytest.mark.short_lease]

PURSES = 20


@pytest.mark.verifies("P17")
async def test_nothing_that_was_acknowledged_is_lost_when_the_server_is_killed(postgres: PostgresServer) -> None:
    schema = postgres.new_schema()
    url = f"{postgres.url}&schema={schema}"
    paid = [0]
    acknowledged, asked = Counter[str](), Counter[str]()
    stopping = asyncio.Event()

    def system(number: int) -> ActorSystem:
        return ActorSystem(url, name=f"n{number}", shards=8, entities=(Purse,))

    async def pay(system: ActorSystem, purse: str) -> None:
        while not stopping.is_set():
            asked[purse] += 1
            try:
                await system.get(Purse, purse).put(1)
                acknowledged[purse] += 1
            except ActorkitError:
                await asyncio.sleep(0.01)

    async def post() -> None:
        """Another program, which pays into a purse, and writes that down in a table of its own."""
        while not stopping.is_set():
            with suppress(OSError, asyncpg.PostgresError, asyncpg.InterfaceError, asyncpg.InternalClientError):
                connection = await asyncpg.connect(postgres.url, server_settings={"search_path": schema}, timeout=1)
                try:
                    while not stopping.is_set():
                        await connection.execute("""BEGIN; INSERT INTO paid VALUES (1); INSERT INTO inbox(
                            type, id, command, arguments) VALUES ('purse', 'posted', 'put', '{"amount": 1}'); COMMIT""")
                        paid[0] += 1
                finally:
                    connection.terminate()
            await asyncio.sleep(0.01)

    async def more_than(count: int) -> None:
        while acknowledged.total() < count:
            await asyncio.sleep(0.01)

    async with asyncio.timeout(100), AsyncExitStack() as stack:
        systems = [await stack.enter_async_context(system(number)) for number in range(2)]
        await asyncio.gather(*(system.served() for system in systems))
        beside = await asyncpg.connect(postgres.url)
        await beside.execute(f"CREATE TABLE {schema}.paid(amount int)")
        paying = [asyncio.ensure_future(post()) for _ in range(3)]
        paying += [asyncio.ensure_future(pay(systems[n % 2], f"p{n}")) for n in range(PURSES)]
        for _ in range(3):
            await more_than(acknowledged.total() + 200)
            postgres.kill()
            await asyncio.to_thread(postgres.start)
        await more_than(acknowledged.total() + 200)
        stopping.set()
        await asyncio.gather(*paying)
    async with asyncio.timeout(60), ActorSystem(url, entities=(Purse,)) as alone:
        for purse, count in acknowledged.items():
            balance = await alone.get(Purse, purse).put(0)
            assert count <= balance <= asked[purse], purse
        # What was posted is there exactly once, if its transaction has committed.
        beside = await asyncpg.connect(postgres.url)
        count = await beside.fetchval(f"SELECT sum(amount) FROM {schema}.paid")
        assert count >= paid[0] > 100
        while await beside.fetchval(f"SELECT count(*) FROM {schema}.inbox") or await beside.fetchval(
            f"SELECT count(*) FROM {schema}.message"
        ):
            await asyncio.sleep(0.01)
        assert await alone.get(Purse, "posted").put(0) == count
        await beside.close()
