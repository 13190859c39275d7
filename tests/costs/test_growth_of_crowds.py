"""The work in the longest turn of the loop, in a burst to each kind of subscriber, with four times as many of them."""

import asyncio
import sys
from contextlib import contextmanager

import pytest

from actorkit import ActorSystem
from actorkit.http import Allow, Api
from actorkit.testing import ActorSystems
from tests.costs.counting import counted_calls
from tests.support.crowds import Board, Crowd, Order, Placed, Row, online, speech
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

BURST = 20


@contextmanager
def calls_by_turn():
    """Count the Python calls in each turn of the loop."""
    loop = asyncio.get_running_loop()
    turns = []
    calls = 0

    def end_turn():
        nonlocal calls
        turns.append(calls)
        calls = 0

    def note(frame, event, _):
        nonlocal calls
        module = frame.f_globals.get("__name__", "")
        if event == "call" and module.startswith("actorkit.") and not module.startswith("actorkit.testing."):
            if not calls:
                loop.call_soon(end_turn)
            calls += 1

    sys.setprofile(note)
    try:
        yield turns
    finally:
        sys.setprofile(None)


async def stream(api, path):
    """Yield the events of a response. As with a socket that has room, a write never waits."""
    events = asyncio.Queue()

    async def send(message):
        if b"data: " in message.get("body", b""):
            events.put_nowait(None)

    scope = {"type": "http", "method": "GET", "path": path, "query_string": b""}
    scope["headers"] = [(b"accept", b"text/event-stream")]
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(api(scope, asyncio.Event().wait, send))
        while True:
            yield await events.get()


async def place_orders(system):
    await asyncio.gather(*(system.get(Order, str(number)).place("ann") for number in range(BURST)))


async def enter(system):
    for number in range(BURST):
        online.set(system, str(number), Row("ann"), ttl_s=600)


def announce(system):
    return system.get(Board, "b").announce(BURST)


def emit(system):
    return system.get(Order, "first").place("bob", BURST)


def speak(system):
    return system.get(speech, "s").signal(True)


KINDS = {
    "subscriptions": (lambda s, _: s.view(Order.rows).select(owner="ann").changes(present=True), place_orders, BURST),
    "presence": (lambda s, _: s.view(online).select().changes(present=True), enter, BURST),
    "followers": (lambda s, _: s.get(Board, "b").results.follow(), announce, BURST),
    "events": (lambda s, _: s.events(Order, "first"), emit, BURST),
    "output": (lambda s, _: s.get(speech, "s").parts(), speak, BURST),
    "live pages": (lambda s, _: s.view(Order.rows).select().follow(), emit, 1),
    "streams of followers": (lambda _, api: stream(api, "/board/b/results"), announce, BURST),
    "streams of events": (lambda _, api: stream(api, "/order/first/events"), emit, BURST),
    "streams of pages": (lambda _, api: stream(api, "/order/rows"), emit, 1),
    "streams of presence": (lambda _, api: stream(api, "/presence/online"), enter, 1),
}
"""How to subscribe, the burst, and the number of values that it gives each subscriber."""


def longest_turn(kind, count):
    subscribe, burst, values = KINDS[kind]
    systems = ActorSystems(1)

    async def scenario():
        system = await systems(Order, Board)
        await system.get(Order, "first").place("ann")
        await system.get(speech, "s").start(BURST)
        online.set(system, "first", Row("ann"), ttl_s=600)
        await until(lambda: system.ready is None)
        events = {Board: [Board.results], Order: [Placed]}
        api = Api(
            system, entities={Order: [Order.rows]}, presences=[online], events=events, authorize=lambda call: Allow()
        )
        async with Crowd(lambda: subscribe(system, api), count) as crowd:
            await crowd.has_read(1)
            with calls_by_turn() as turns:
                await burst(system)
                await crowd.has_read(1 + values)
        return max(turns)

    return systems.run(scenario())


@pytest.mark.parametrize("kind", KINDS)
def test_the_longest_turn_does_not_grow_with_the_subscribers(kind, monkeypatch):
    monkeypatch.setattr("actorkit._util.pacer._STEPS_MAX", 512)  # A hundred subscribers then fill a turn.
    few = longest_turn(kind, 100)
    many = longest_turn(kind, 400)
    # To wake a subscriber and to queue it takes about a dozen calls.
    assert many <= few + 300 * 16


@pytest.mark.parametrize(
    "conditions",
    [lambda user: {"owner": user}, lambda user: {"ids": [user]}, lambda user: {"shop": "main", "owner": user}],
    ids=["field", "ids", "shared field"],
)
async def test_a_write_costs_the_same_beside_subscribers_that_it_does_not_concern(actor_system, conditions):
    async def calls_beside(count):
        users = (f"user-{number}" for number in range(count))
        async with Crowd(lambda: view.select(**conditions(next(users))).changes(), count):
            await asyncio.sleep(1)
            with counted_calls() as calls:
                for number in range(20):
                    await system.get(Order, f"{count}-{number}").place("wholesale")
        return sum(calls.values())

    system = await actor_system(Order)
    await until(lambda: system.ready is None)
    view = system.view(Order.rows)
    # The first call of a process also inspects the class.
    await system.get(Order, "first").place("wholesale")
    assert await calls_beside(1_000) <= 1.1 * await calls_beside(100)


async def test_a_crowd_that_comes_right_after_the_start_does_not_check_each_shard():
    async def calls_with(shards):
        async with ActorSystem(shards=shards, entities=[Order]) as system:
            view = system.view(Order.rows)
            await view.caught_up(deadline_s=60)
            view.select().count()
            with counted_calls() as calls:
                for _ in range(100):
                    view.select().follow()
            return sum(calls.values())

    assert await calls_with(100) <= 1.1 * await calls_with(10)
