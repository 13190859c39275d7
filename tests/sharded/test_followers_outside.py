"""Followers in other threads, and beside a real node of release 0.7.0."""

import asyncio
from contextlib import closing

import pytest

from actorkit import ActorFailed, ActorSystem, Client, ShardedActor, command, query
from tests.sharded.followed import Follower, Stage, departures
from tests.support.waiting import PATIENCE_S, block_until, until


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
