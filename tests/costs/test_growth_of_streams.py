"""The cost and the memory of an HTTP API's streams, with ten times as many of them, each of another user."""

import asyncio

import pytest

from actorkit.http import Allow
from tests.costs.counting import counted_calls
from tests.http.shop import Cart, shop_api
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


async def calls_per_stream(system, count):
    """Open streams, change their page once, and hang up."""
    api = shop_api(system, lambda call: Allow(call.request["user"]))
    hung_up = asyncio.Event()
    events = []

    async def receive():
        await hung_up.wait()
        return {"type": "http.disconnect"}

    async def send(message):
        if message.get("more_body"):
            events.append(message["body"])

    scope = {"type": "http", "method": "GET", "path": "/cart/rows", "query_string": b""}
    scope["headers"] = [(b"accept", b"text/event-stream")]
    with counted_calls() as calls:
        streams = [asyncio.create_task(api(scope | {"user": str(user)}, receive, send)) for user in range(count)]
        await until(lambda: len(events) == count)
        await system.get(Cart, "1").put("fig")
        await until(lambda: len(events) == 2 * count)
        hung_up.set()
        await asyncio.gather(*streams)
    # Two pages, and the empty answer of each stream.
    assert calls["actorkit._base.serialization.public_json.encode"] == 2 + count
    assert not api._streams._by_user
    await until(lambda: not api._routes["cart", "rows"]._events)
    return sum(calls.values()) / count


async def test_a_page_is_encoded_once_for_all_streams_and_an_ended_stream_leaves_nothing(actor_system):
    system = await actor_system(Cart)
    await until(lambda: system.ready is None)
    few = await calls_per_stream(system, 20)
    many = await calls_per_stream(system, 200)
    assert many <= few
