"""Following a query, on one node."""

import asyncio
from contextlib import aclosing

import pytest

from actorkit import (
    ActorFailed,
    ActorSystem,
    Overloaded,
    Rejected,
    ShardedActor,
    State,
    StateActor,
    SystemSettings,
    Unavailable,
    Update,
    command,
    context,
    query,
)
from actorkit.actor.supervision import Directive, SupervisionStrategy
from actorkit.errors import DeclarationError
from actorkit.sharded.settings import ShardedSettings
from tests.persistence.kit import LoopClock
from tests.sharded.actors import Shelf
from tests.sharded.followed import Follower, Stage, departures
from tests.support.waiting import until


async def joined(system, *args, **kwargs):
    follower = Follower(system, *args, **kwargs)
    await until(lambda: follower.updates or follower.error)
    return follower


def counts(system, name="Stage"):
    return system.sharded.counts()[name]


@pytest.mark.verifies("P30")
async def test_a_follower_gets_the_reply_and_then_each_value_that_is_meant_for_it(system):
    stage = system.get(Stage, "s")
    await stage.say("before")
    ann = await joined(system)
    bob = await joined(system, name="bob")
    elsewhere = await joined(system, "other")
    await stage.say("to all")
    await stage.say("to bob", "bob")
    await stage.say("to nobody", "cy")
    await stage.say("last")
    await until(lambda: "last" in ann.texts and "last" in bob.texts)
    assert ann.firsts == ["before"]
    assert ann.texts == ["to all", "last"]
    assert bob.texts == ["to all", "to bob", "last"]
    assert elsewhere.texts == []
    assert counts(system).followers == 3
    assert counts(system).rejoins == 0


async def test_a_failed_handlers_value_is_replaced_by_a_first_value_without_its_change(system):
    stage = system.get(Stage, "s")
    ann = await joined(system)
    await stage.say("kept")
    with pytest.raises(ActorFailed):
        await stage.say_and_fail("undone")
    await until(lambda: len(ann.firsts) == 2)
    assert ann.texts == ["kept", "undone"]
    assert ann.firsts == ["", "kept"]
    assert counts(system).rejoins == 1
    assert departures == []


async def test_each_join_has_the_followers_context_and_may_be_rejected(system):
    assert type((await joined(system, name="banned")).error) is Rejected
    stage = system.get(Stage, "s")
    with context(user="u-1"):
        updates = stage.watch.follow("ann")
    assert (await anext(updates)).value.text == "u-1"
    await stage.restart()
    assert (await anext(updates)).value.text == "u-1"
    await stage.say("ban ann")
    await stage.restart()
    await anext(updates)
    with pytest.raises(Rejected):
        await anext(updates)
    assert counts(system).followers == 0


async def test_followers_keep_the_actor_until_the_last_one_has_been_gone_for_its_idle_time(system):
    ann = await joined(system)
    await asyncio.sleep(1190)
    ann.task.cancel()
    await asyncio.sleep(110)
    assert counts(system).stops == {}
    await asyncio.sleep(20)
    assert counts(system).stops == {"idle": 1}


async def test_left_runs_once_the_last_follower_with_equal_arguments_has_gone(system):
    tabs = [await joined(system), await joined(system)]
    tabs[0].task.cancel()
    await asyncio.sleep(1)
    assert departures == []
    tabs[1].task.cancel()
    await asyncio.sleep(1)
    assert departures == ["ann"]


async def test_a_left_hook_that_raises_does_not_keep_the_others_from_running(system):
    class Lenient(Stage):
        supervision = SupervisionStrategy(decider=lambda _: Directive.RESUME)

    streams = [system.get(Lenient, "s").watch.follow(name) for name in ("ann", "clumsy", "bob")]
    for each in streams:
        await anext(each)
    for each in streams:
        await each.aclose()
    await until(lambda: departures == ["ann", "clumsy", "bob"])


async def test_a_join_that_is_cancelled_while_its_query_runs_leaves_again(system):
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(anext(system.get(Stage, "s").slowly.follow("ann")), 0.5)
    await until(lambda: departures == ["ann"])
    await until(lambda: counts(system).stops == {"idle": 1}, within_s=200)


async def test_a_slow_reader_gets_a_new_first_value_and_affects_nobody(system):
    stage = system.get(Stage, "s")
    slow = await joined(system, pause_s=60)
    quick = await joined(system, name="bob")
    for _ in range(30):
        await stage.flood(1, 100_000)
    await until(lambda: len(slow.updates) == 2)
    assert slow.firsts == ["", ""]
    assert len(quick.texts) == 30
    assert quick.firsts == [""]
    await asyncio.sleep(1)
    assert departures == []


async def test_a_burst_behind_each_join_does_not_discard_its_first_value(system):
    class Archive(ShardedActor):
        @query
        def watch(self) -> str:
            self.send_backlog.begin()
            return "first"

        @command
        def send_backlog(self) -> None:
            for _ in range(4):
                self.watch.publish("x" * 500_000)

    async with asyncio.timeout(5), aclosing(system.get(Archive, "a").watch.follow()) as updates:
        assert await anext(updates) == Update("first", is_first=True)


async def test_mutable_values_and_arguments_are_copied(system):
    stage = system.get(Stage, "s")
    tags = ["a"]
    async with aclosing(stage.basket.follow(tags)) as one, aclosing(stage.basket.follow(tags)) as two:
        tags.append("changed by the follower")
        assert await anext(one) == Update([], is_first=True)
        await anext(two)
        await stage.add("pear", ["a"])
        (await anext(one)).value.clear()
        assert await anext(two) == Update(["pear"], is_first=False)


async def test_a_task_of_an_ended_instance_cannot_reach_the_followers_of_its_successor(system):
    instances = []

    class Haunted(ShardedActor):
        @query
        def watch(self) -> int:
            instances.append(self)
            return 0

    async with aclosing(system.get(Haunted, "h").watch.follow()) as updates:
        await anext(updates)
        instances[0].stop()
        assert (await anext(updates)).is_first
        instances[0].watch.publish(1)
        instances[1].watch.publish(2)
        assert (await anext(updates)).value == 2
        with pytest.raises(TypeError):
            instances[1].watch.publish("no int")
        with pytest.raises(TypeError, match="no parameter 'name'"):
            instances[1].watch.publish(3, name="ann")


async def test_a_receiver_of_the_wrong_type_is_refused_although_nobody_follows(system):
    class Careless(ShardedActor):
        @query
        def watch(self, user: int) -> None: ...

        @command
        def tell(self) -> None:
            self.watch.publish(None, user="7")

    with pytest.raises(ActorFailed, match="TypeError"):
        await system.get(Careless, "c").tell()


async def test_an_actor_that_always_stops_itself_is_not_restarted_in_a_tight_loop(system):
    class Shy(ShardedActor):
        @query
        def watch(self) -> None:
            self.stop()

    until_s = system.loop.time() + 10
    async with aclosing(system.get(Shy, "s").watch.follow()) as updates:
        while system.loop.time() < until_s:
            assert (await anext(updates)).is_first
    assert 5 < counts(system, "Shy").starts < 30


async def test_a_follower_whose_actor_cannot_start_again_gets_the_error_in_time(system):
    class Once(ShardedActor):
        def started(self):
            assert counts(system, "Once").starts == 1

        @query
        def watch(self) -> None:
            self.stop()

    updates = system.get(Once, "o").watch.follow()
    await anext(updates)
    began_s = system.loop.time()
    with pytest.raises(Unavailable):
        await anext(updates)
    assert 30 <= system.loop.time() - began_s < 45


async def test_a_node_bounds_its_followers_and_stops_without_waiting_for_them():
    settings = SystemSettings(sharded=ShardedSettings(followers_max=2))
    async with ActorSystem(shards=4, clock=LoopClock(), settings=settings) as system:
        reading = await joined(system)
        stalled = system.get(Stage, "s").watch.follow("bob")
        await anext(stalled)
        assert type((await joined(system)).error) is Overloaded
        late = system.get(Stage, "s").watch.follow("cy")
        began_s = system.loop.time()
    assert asyncio.get_running_loop().time() - began_s < 1
    assert reading.task.done()
    assert reading.error is None
    assert [update async for update in stalled] == []
    with pytest.raises(Unavailable):
        await anext(late)


async def test_what_cannot_be_followed_or_publish_names_the_alternative(system):
    stage = system.get(Stage, "s")
    with pytest.raises(TypeError, match="@query of a ShardedActor"):
        stage.say.follow("x")
    with pytest.raises(TypeError, match=r"system\.events"):
        system.get(Shelf, "s").load.follow()
    with pytest.raises(TypeError, match="call a command"):
        stage.slowly.publish(1)
    with pytest.raises(TypeError):
        stage.watch.follow(5)


def test_a_misplaced_left_hook_is_refused():
    with pytest.raises(DeclarationError, match="must take the parameters"):

        class Mismatched(ShardedActor):
            @query
            def watch(self, name: str) -> None: ...

            @watch.left
            def leave(self, user: str) -> None: ...

    with pytest.raises(DeclarationError, match="second left hook"):

        class Twice(Stage):
            @Stage.watch.left
            def leave_again(self, name: str, padding: int) -> None: ...

    with pytest.raises(DeclarationError, match="needs a @query"):
        Stage.say.left(lambda self, text, to: None)

    class Nothing(State): ...

    with pytest.raises(DeclarationError, match="Use a ShardedActor"):

        class Entity(StateActor[Nothing]):
            @query
            def watch(self) -> None: ...

            @watch.left
            def leave(self) -> None: ...


@pytest.mark.parametrize("declare", [command, query])
def test_a_left_hook_that_is_also_a_handler_is_refused(declare):
    with pytest.raises(DeclarationError, match="Keep it a plain method"):

        class Both(ShardedActor):
            @query
            def watch(self, name: str) -> None: ...

            @declare
            @watch.left
            def leave(self, name: str) -> None: ...
