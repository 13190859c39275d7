"""Followers in other threads, and beside a real node of release 0.7.0."""

import asyncio
from contextlib import aclosing, closing

import pytest

from actorkit import ActorFailed, ActorSystem, Client, ShardedActor, Unavailable, command, query
from tests.compatibility.history import unpack_release
from tests.compatibility.old_programs import OLD_NODE, old
from tests.sharded.followed import Follower, Stage, departures
from tests.support.waiting import PATIENCE_S, block_until, until

TOPIC = """
from actorkit import ShardedActor, query

class Newsroom(ShardedActor):
    @query
    def news(self) -> int:
        return 0
"""


class Newsroom(ShardedActor):
    @query
    def news(self) -> int:
        return 0

    @command
    async def post_from_a_thread(self) -> None:
        await asyncio.to_thread(self.news.publish, 1)


@pytest.mark.thorough
async def test_a_client_follows_and_leaves(tmp_path):
    url = f"sqlite:///{tmp_path}/journal.db"

    def use():
        with Client(url) as client:
            stage = client.get(Stage, "s")
            with closing(client.each(stage.watch.follow("ann"), timeout_s=PATIENCE_S)) as updates:
                assert next(updates).is_first
                client(stage.say("hello"))
                assert next(updates).value.text == "hello"
                client(stage.restart())
                assert next(updates).is_first
            block_until(lambda: departures == ["ann"])

    async with ActorSystem(url, shards=4) as system:
        await system.served()
        await asyncio.to_thread(use)


async def test_a_thread_cannot_publish():
    async with ActorSystem(shards=4) as system:
        with pytest.raises(ActorFailed, match="call_soon_threadsafe"):
            await system.get(Newsroom, "n").post_from_a_thread()


@pytest.mark.slow
@pytest.mark.old_release
@pytest.mark.timeout(300)
async def test_an_owner_of_0_7_0_is_named_and_gets_no_new_message(tmp_path):
    async def first(id):
        async with aclosing(system.get(Newsroom, id).news.options(deadline_s=60).follow()) as updates:
            return (await anext(updates)).value

    url = f"sqlite:///{tmp_path}/journal.db"
    ids = [str(number) for number in range(40)]
    async with old(unpack_release("0.7.0", tmp_path / "0.7.0"), TOPIC + OLD_NODE, url) as node:
        assert node.ready, node.said
        async with ActorSystem(url, entities=[Newsroom]) as system:
            await system.served()
            ends = await asyncio.gather(*map(first, ids), return_exceptions=True)
            assert {type(end) for end in ends} == {int, Unavailable}
            assert all("Upgrade all nodes" in str(end) for end in ends if end != 0)

            node.stdin.close()
            await until(lambda: len(system.region.served_shards) == len(system.region.shards))
            assert await asyncio.gather(*map(first, ids)) == [0] * len(ids)
            assert b"message_dropped" not in await node.stdout.read()


@pytest.mark.thorough
async def test_a_clients_follower_outlasts_the_restart_of_the_only_node(tmp_path):
    """https://github.com/dotnet/orleans/issues/2977"""
    url = f"sqlite:///{tmp_path}/journal.db"
    async with ActorSystem(url, shards=4, client=True) as client:
        async with ActorSystem(url) as node:
            await node.served()
            ann = Follower(client, "ticking")
            await until(lambda: ann.texts or ann.error)
        async with ActorSystem(url):
            await until(lambda: (len(ann.firsts) == 2 and not ann.updates[-1].is_first) or ann.error)
    assert ann.error is None
    ann.check_rule()


@pytest.mark.thorough
async def test_a_follower_that_raises_without_closing_its_iterator_leaves_and_the_others_stay():
    """https://github.com/dotnet/orleans/issues/147"""

    async def read_badly():
        async for _ in system.get(Stage, "ticking").watch.follow("bob"):
            raise ValueError

    async with ActorSystem(shards=4) as system:
        ann = Follower(system, "ticking")
        await asyncio.gather(read_badly(), return_exceptions=True)
        await until(lambda: departures == ["bob"] and ann.texts)
    assert len(ann.firsts) == 1
