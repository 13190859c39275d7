"""Followers in situations from public bug reports on other systems, and between releases."""

import asyncio
import gc
from collections import Counter
from contextlib import aclosing
from typing import Annotated

import pydantic
import pytest

from actorkit import ShardedActor, Unavailable, command, query
from actorkit.testing import Release
from tests.costs.counting import counted_calls
from tests.sharded.followed import Follower, Stage, departures, follow, id_on
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


async def three_nodes(simulated_cluster):
    cluster = await simulated_cluster(Stage, nodes=3)
    await asyncio.sleep(3)
    return cluster


async def test_the_death_of_a_third_node_does_not_silence_a_follower(simulated_cluster):
    """https://github.com/dotnet/orleans/issues/2519"""
    cluster = await three_nodes(simulated_cluster)
    ann = await follow(cluster, "node-1", await id_on(cluster, "node-3", "ticking"))
    await until(lambda: ann.texts)
    cluster.crash("node-2")
    await until(lambda: len(ann.texts) > 100)
    ann.check_rule()


@pytest.mark.parametrize("pause_s", [0, 0.0005, 0.002, 0.02])
async def test_joining_leaving_and_joining_at_once_ends_joined(simulated_cluster, pause_s):
    """https://github.com/phoenixframework/phoenix/issues/1483"""
    cluster = await three_nodes(simulated_cluster)
    id = await id_on(cluster, "node-3", "ticking")

    async def flicker(system):
        for _ in range(20):
            follower = Follower(system, id)
            await asyncio.sleep(pause_s)
            follower.task.cancel()
        return Follower(system, id)

    ann = await cluster.on("node-1", flicker)
    await until(lambda: ann.updates)
    departures.clear()
    await until(lambda: len(ann.texts) > 20)
    assert departures == []
    ann.check_rule()
    await cluster.on("node-1", lambda _: ann.task.cancel())
    await until(lambda: departures == ["ann"])


async def test_a_join_while_the_owner_is_down_is_served_once_by_the_successor(simulated_cluster):
    """https://github.com/phoenixframework/phoenix/issues/1740"""
    cluster = await three_nodes(simulated_cluster)
    id = await id_on(cluster, "node-3", "ticking")
    cluster.crash("node-3")
    await asyncio.sleep(0.5)
    ann = await follow(cluster, "node-1", id)
    await until(lambda: len(ann.texts) > 20 or ann.error)
    assert ann.error is None
    assert len(ann.firsts) == 1


async def test_a_quiet_actors_follower_is_back_after_a_lost_connection(simulated_cluster):
    """https://github.com/SignalR/SignalR/issues/938"""
    cluster = await three_nodes(simulated_cluster)
    id = await id_on(cluster, "node-3")
    ann = await follow(cluster, "node-1", id)
    await until(lambda: ann.updates)
    cluster.partition("node-1")
    await asyncio.sleep(5)
    await cluster.heal()
    await until(lambda: len(ann.firsts) == 2)
    await cluster.surely(lambda: cluster.get(Stage, id).say("hello"))
    await until(lambda: ann.texts == ["hello"])


async def test_a_frozen_node_delays_no_other_follower_and_its_followers_leave(simulated_cluster):
    """https://github.com/dotnet/aspnetcore/issues/20282 and https://github.com/SignalR/SignalR/issues/4161"""
    cluster = await three_nodes(simulated_cluster)
    id = await id_on(cluster, "node-3", "ticking")
    ann = await follow(cluster, "node-1", id)
    bob = await follow(cluster, "node-2", id, "bob")
    await until(lambda: ann.texts and bob.texts)
    cluster.begin("pause", "node-2")
    before = len(ann.texts)
    await asyncio.sleep(2)
    assert len(ann.texts) - before >= 19
    await until(lambda: departures == ["bob"], within_s=5)


async def test_followers_that_come_and_go_leave_nothing_behind(system):
    """https://github.com/partykit/partykit/pull/190"""

    async def churn(names):
        for name in names:
            async with aclosing(system.get(Stage, "s").watch.follow(str(name))) as updates:
                await anext(updates)
        await asyncio.sleep(1)
        gc.collect()
        return Counter(type(each).__name__ for each in gc.get_objects() if ".sharded.f" in str(type(each).__module__))

    assert await churn(range(10)) == await churn(range(10, 200))


async def test_a_value_for_one_follower_costs_the_same_in_a_crowd(system):
    async def cost(id, size):
        crowd = [Follower(system, id, str(number)) for number in range(size)]
        await until(lambda: all(each.updates for each in crowd))
        with counted_calls() as calls:
            await system.get(Stage, id).say("psst", "0")
        await until(lambda: crowd[0].texts)
        return calls

    await cost("warm", 1)
    small = await cost("small", 20)
    large = await cost("large", 200)
    assert large.total() <= small.total() * 1.1


async def test_an_actor_follows_another_from_a_task(system):
    class Relay(ShardedActor):
        def started(self) -> None:
            self.task = asyncio.create_task(self.copy())

        def stopped(self) -> None:
            self.task.cancel()

        async def copy(self):
            async for update in self.system.get(Stage, "ticking").watch.follow("relay"):
                self.watch.publish(update.value.text)

        @query
        def watch(self) -> str:
            return "first"

    async with aclosing(system.get(Relay, "r").watch.follow()) as updates:
        assert [(await anext(updates)).value for _ in range(4)] == ["first", "", "tick", "tick"]


class Guest(pydantic.BaseModel):
    name: Annotated[str, pydantic.AfterValidator(str.lower)]


async def test_arguments_are_equal_after_their_validators(system):
    class Lobby(ShardedActor):
        @query
        def watch(self, guest: Guest, room: Annotated[str, pydantic.AfterValidator(str.lower)]) -> Guest:
            return guest

        @watch.left
        def leave(self, guest: Guest, room: str) -> None:
            departures.append(room)

        @command
        def greet(self) -> None:
            self.watch.publish(Guest(name="Cy"), guest=Guest(name="ann"), room="a")

    lobby = system.get(Lobby, "l")
    async with aclosing(lobby.watch.follow(Guest(name="Ann"), "A")) as one:
        await anext(one)
        async with aclosing(lobby.watch.follow(Guest(name="ann"), "a")) as two:
            await anext(two)
        await asyncio.sleep(1)
        await lobby.greet()
        assert (await anext(one)).value == Guest(name="cy")
        assert departures == []


BOARD = """
from actorkit import ShardedActor, command, query

class Board(ShardedActor):
    @query
    def watch(self) -> int:
        return 0

    @command
    def post(self) -> None:
        self.watch.publish(1)
"""
WITH_TEXTS = BOARD.replace("-> int", "-> int | str").replace("publish(1)", "publish('one')")
WITH_TEXTS += """
    @query
    def added(self) -> int:
        return 0
"""


@pytest.fixture
def releases(tmp_path):
    found = []
    for name, text in ("old", BOARD), ("new", WITH_TEXTS):
        (tmp_path / name).mkdir()
        (tmp_path / name / "boards.py").write_text(text)
        found.append(Release("boards", at=tmp_path / name))
    return found


async def test_an_unreadable_value_gives_a_first_value_and_a_missing_query_is_named(simulated_cluster, releases):
    old, new = releases
    cluster = await simulated_cluster(old, nodes=2)
    await cluster.deploy(new, "node-2")
    await asyncio.sleep(5)

    def remote_board(system, release):
        id = next(id for id in map(str, range(99)) if system.owner_of(release.Board, id) != system.node)
        return system.get(release.Board, id)

    async def read(system):
        board = remote_board(system, old)
        async with aclosing(board.watch.follow()) as updates:
            await anext(updates)
            await board.post()
            return await anext(updates)

    assert (await cluster.on(old, read)).is_first
    with pytest.raises(Unavailable, match="no query 'added'"):
        await cluster.on(new, lambda system: anext(remote_board(system, new).added.follow()))
