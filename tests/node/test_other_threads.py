"""From other threads and event loops a call works by way of the system's own loop, or is refused before it does
anything."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, TypeVar

import pytest

from actorkit import Actor, ActorSystem
from actorkit.actor import ActorRef
from actorkit.errors import ConfigurationError
from tests.persistence.actors import Account

T = TypeVar("T")


class Listener(Actor[int]):
    heard: list[int]

    def __init__(self) -> None:
        self.heard = []

    def receive(self, message: int) -> list[int]:
        self.heard.append(message)
        return self.heard


@pytest.fixture
async def system() -> AsyncIterator[ActorSystem]:
    async with ActorSystem() as system:
        await system.get(Account, "a").put(1)
        yield system


async def awaited(make: Callable[[], Awaitable[T]]) -> T:
    return await make()


async def begun(make: Callable[[], T]) -> T:
    return make()


Way = Callable[[ActorSystem, ActorRef[int]], Awaitable[Any]]
WAYS: dict[str, Way] = {
    "a call": lambda system, _: system.get(Account, "a").put(1),
    "a query": lambda system, _: system.get(Account, "a").balance(),
    "begin": lambda system, _: system.get(Account, "a").put.begin(1),
    "state_at": lambda system, _: system.state_at(Account, "a", version=1),
    "shards": lambda system, _: system.shards(),
    "served": lambda system, _: system.served(),
    "leave": lambda system, _: system.leave(),
    "stop": lambda system, _: system.stop(),
    "follow_members": lambda system, _: begun(system.follow_members),
    "wait_for": lambda system, _: system.view(Account.total).wait_for("a", version=1, deadline_s=5),
    "changes": lambda system, _: begun(system.view(Account.total).changes),
    "find": lambda system, _: begun(system.view(Account.total).find),
    "spawn": lambda system, _: begun(lambda: system.spawn(Listener)),
    "tell": lambda _, listener: begun(lambda: listener.tell(1)),
    "send": lambda _, listener: listener.send(1, deadline_s=5),
    "ask": lambda _, listener: listener.ask(1),
    "stop an actor": lambda system, listener: system.runtime.stop(listener),
}


@pytest.mark.thorough
@pytest.mark.verifies("P10")
@pytest.mark.parametrize("way", WAYS)
async def test_another_loop_in_another_thread_is_refused_before_anything_is_done(system: ActorSystem, way: str) -> None:
    listener = system.spawn(Listener)
    account = system.get(Account, "a")
    await system.view(Account.total).wait_for("a", version=1, deadline_s=5)
    with pytest.raises(RuntimeError, match=r"Nothing was done.*asyncio\.run_coroutine_threadsafe"):
        await asyncio.to_thread(asyncio.run, awaited(lambda: WAYS[way](system, listener)))
    assert await account.balance() == 1
    assert await listener.ask(5) == [5]
    assert len(system.runtime) == 1
    async with asyncio.timeout(5):
        while system.ready is not None:
            await asyncio.sleep(0)


@pytest.mark.parametrize("way", ["begin", "spawn", "tell", "ask"])
async def test_a_thread_without_a_loop_is_refused_too(system: ActorSystem, way: str) -> None:
    listener = system.spawn(Listener)

    def attempt() -> None:
        step = WAYS[way](system, listener)
        if asyncio.iscoroutine(step):
            step.send(None)

    with pytest.raises(RuntimeError, match="Nothing was done"):
        await asyncio.to_thread(attempt)
    assert await system.get(Account, "a").balance() == 1
    assert await listener.ask(5) == [5]


async def test_a_thread_hands_its_calls_over_to_the_systems_loop_and_reads_views_itself(system: ActorSystem) -> None:
    listener = system.spawn(Listener)
    view = system.view(Account.total)
    await view.wait_for("a", version=1, deadline_s=5)

    def work() -> None:
        handed = asyncio.run_coroutine_threadsafe(system.get(Account, "a").put(4), system.loop)
        assert handed.result(5) == 5
        asyncio.run_coroutine_threadsafe(view.wait_for("a", version=2, deadline_s=5), system.loop).result(5)
        entry = system.view(Account.total).get("a")
        assert entry is not None
        assert entry.value == 5
        system.loop.call_soon_threadsafe(listener.tell, 7)
        asyncio.run_coroutine_threadsafe(listener.send(8, deadline_s=5), system.loop).result(5)

    await asyncio.to_thread(work)
    assert await listener.ask(9) == [7, 8, 9]


async def test_a_system_that_runs_is_not_started_again(system: ActorSystem) -> None:
    with pytest.raises(ConfigurationError, match="already been started"):
        await system.start()
    assert await system.get(Account, "a").balance() == 1
