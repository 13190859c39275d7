"""Availability as a stream of server-sent events, on a real node."""

import asyncio
import json
from pathlib import Path
from typing import Any, NamedTuple

import aiohttp
import pytest

from examples.capacity_service.entity import Pool
from examples.capacity_service.http.requests import AvailabilityRequest, Body, parse_query
from tests.capacity_service.service import Client, serving, settings

PATH = "/rpc/availability/changes"


class Event(NamedTuple):
    name: str
    data: dict[str, Any]
    id: str | None


class Stream:
    """What a client has been sent."""

    def __init__(self, response: aiohttp.ClientResponse) -> None:
        self.response = response
        self.pools: dict[str, Any] = {}
        self.last_id: str | None = None

    async def next(self) -> Event | None:
        members: dict[str, str] = {}
        async with asyncio.timeout(10):
            while line := await self.response.content.readline():
                name, colon, value = line.decode().rstrip("\n").partition(": ")
                if colon:
                    members[name] = value
                elif members:
                    event = Event(members["event"], json.loads(members["data"]), members.get("id"))
                    self.last_id = event.id or self.last_id
                    if event.name == "pool":
                        self.pools[event.data["pool_id"]] = event.data
                    if event.name == "gone":
                        del self.pools[event.data["pool_id"]]
                    return event
        return None

    async def current(self) -> None:
        """Reads until all is told that there was."""
        while (event := await self.next()) is not None and event.name != "current":
            pass


async def follow(session: aiohttp.ClientSession, client: Client, query: str = "", **headers: str) -> Stream:
    response = await session.get(client.base + PATH + query, headers={**headers})
    assert response.status == 200
    assert response.content_type == "text/event-stream"
    return Stream(response)


async def test_a_stream_tells_what_there_is_and_then_what_changes(tmp_path: Path) -> None:
    async with serving(settings(tmp_path)) as client, aiohttp.ClientSession() as session:
        await client.pool("b", 5, region="eu")
        await client.pool("a", 5)
        stream = await follow(session, client)
        assert await stream.next() == ("begin", {"resumed": False}, None)
        assert [(await stream.next()).data["pool_id"] for _ in range(2)] == ["a", "b"]  # type: ignore[union-attr]
        current = await stream.next()
        assert current is not None
        assert current.name == "current"
        await client.reserve("b", 2)
        changed = await stream.next()
        assert changed is not None
        assert (changed.name, changed.data["remaining"], changed.data["version"]) == ("pool", 3, 2)
        assert changed.id is not None
        shown = await client.post("availability", {})
        assert {pool["pool_id"]: pool for pool in shown.body["pools"]} == stream.pools


async def test_what_does_not_match_any_more_has_gone(tmp_path: Path) -> None:
    async with serving(settings(tmp_path)) as client, aiohttp.ClientSession() as session:
        await client.pool("a", 5, region="eu", labels={"kind": "x"})
        await client.pool("b", 5, region="us")
        stream = await follow(
            session, client, "?region=eu&min_remaining=2&labels=%7B%22kind%22:%22x%22%7D&pool_ids=a,c"
        )
        await stream.current()
        assert list(stream.pools) == ["a"]
        await client.reserve("a", 4)
        assert await stream.next() is not None
        assert stream.pools == {}
        await client.reserve("b", 1)
        await client.pool("c", 9, region="eu", labels={"kind": "x"})
        assert await stream.next() is not None
        assert list(stream.pools) == ["c"]


@pytest.mark.thorough
async def test_a_client_that_comes_back_goes_on_where_it_was(tmp_path: Path) -> None:
    async with serving(settings(tmp_path)) as client, aiohttp.ClientSession() as session:
        await client.pool("a", 5)
        await client.pool("b", 5)
        stream = await follow(session, client)
        await stream.current()
        stream.response.close()
        await client.reserve("b", 1)
        assert stream.last_id is not None
        again = await follow(session, client, **{"Last-Event-ID": stream.last_id})
        assert await again.next() == ("begin", {"resumed": True}, None)
        changed = await again.next()
        assert changed is not None
        assert (changed.name, changed.data["pool_id"], changed.data["remaining"]) == ("pool", "b", 4)
        for unknown in ("", "another#node/5", "nonsense", stream.last_id + "999"):
            anew = await follow(session, client, **{"Last-Event-ID": unknown})
            assert await anew.next() == ("begin", {"resumed": False}, None)


async def test_a_client_that_comes_back_with_another_filter_begins_anew(tmp_path: Path) -> None:
    async with serving(settings(tmp_path)) as client, aiohttp.ClientSession() as session:
        await client.pool("a", 5, region="eu", labels={"x": "1", "y": "2"})
        await client.pool("b", 5, region="us")
        query = "?region=eu&pool_ids=a,b&labels=%7B%22x%22:%221%22,%22y%22:%222%22%7D"
        stream = await follow(session, client, query)
        await stream.current()
        assert list(stream.pools) == ["a"]
        assert stream.last_id is not None
        came_from = {"Last-Event-ID": stream.last_id}
        same = "?labels=%7B%22y%22:%222%22,%22x%22:%221%22%7D&pool_ids=b,a,b&min_remaining=0&region=eu"
        for written in (query, same):
            again = await follow(session, client, written, **came_from)
            assert await again.next() == ("begin", {"resumed": True}, None)
        others = {"": ["a", "b"], "?region=us": ["b"], "?region=eu": ["a"], query + "&min_remaining=6": []}
        for other, pools in others.items():
            anew = await follow(session, client, other, **came_from)
            assert await anew.next() == ("begin", {"resumed": False}, None)
            await anew.current()
            assert list(anew.pools) == pools


@pytest.mark.parametrize(
    ("query", "named"),
    [
        ("?region=", "region"),
        ("?min_remaining=x", "min_remaining"),
        ("?labels=x", "labels"),
        ("?starts_before=noon", "starts_before"),
        ("?pool_ids=a,,b", "pool_ids"),
    ],
)
async def test_a_query_that_is_not_as_it_must_be_is_a_problem_that_names_the_parameter(
    tmp_path: Path, query: str, named: str
) -> None:
    async with (
        serving(settings(tmp_path)) as client,
        aiohttp.ClientSession() as session,
        session.get(client.base + PATH + query) as response,
    ):
        assert response.content_type == "application/problem+json"
        problem = await response.json()
        assert (response.status, problem["type"]) == (400, "/problems/invalid-request")
        assert named in problem["detail"]


async def test_a_node_that_stops_ends_its_streams(tmp_path: Path) -> None:
    async with serving(settings(tmp_path)) as client, aiohttp.ClientSession() as session:
        stream = await follow(session, client)
        await stream.current()
        async with asyncio.timeout(10):
            await asyncio.gather(client.node.stop(), stream.next())
        assert await stream.next() is None


def test_the_query_says_the_same_as_the_body() -> None:
    query = {"region": "eu", "starts_before": "2026-01-01T00:00:00Z", "min_remaining": "2", "pool_ids": "a,b"}
    body = json.dumps({**query, "min_remaining": 2, "pool_ids": ["a", "b"], "labels": {"k": "x"}}).encode()
    assert parse_query({**query, "labels": '{"k":"x"}', "another": "?"}) == Body(AvailabilityRequest).decode(body)


@pytest.mark.thorough
async def test_a_stream_shows_a_pool_close_and_open_and_a_hold_expire(service: Client) -> None:
    await service.pool("p", 5)
    async with aiohttp.ClientSession() as session:
        stream = await follow(session, service)
        await stream.current()
        await service.pool("p", 5, closed=True)
        await stream.next()
        assert stream.pools == {}
        await service.pool("p", 5, closed=False)
        await stream.next()
        held = await service.reserve("p", 2, hold_s=1)
        while stream.pools["p"]["version"] <= held.body["version"]:
            assert await stream.next() is not None
        assert stream.pools["p"]["remaining"] == 5


async def test_a_pool_without_a_value_stops_no_search_and_no_stream_of_the_others(tmp_path: Path) -> None:
    async with serving(settings(tmp_path)) as client, aiohttp.ClientSession() as session:
        await client.pool("good", 5)
        stream = await follow(session, client)
        await stream.current()
        client.node.system.view(Pool.availability)._values.fail("bad", 1)
        await client.reserve("good", 2)
        await stream.next()
        assert stream.pools["good"]["remaining"] == 3
        found = await client.post("availability", {})
        assert [pool["pool_id"] for pool in found.body["pools"]] == ["good"]
        assert found.body["incomplete"] is True
        assert await client.pool_ids(pool_ids=["good"]) == ["good"]
        assert (await client.post("availability", {"pool_ids": ["bad"]})).status == 500


async def test_a_stream_for_a_long_stay_reports_only_pools_with_room_in_every_night(service: Client) -> None:
    nights = [f"n{night}" for night in range(20)]
    free = dict.fromkeys(nights, 1)
    await service.post("pools", {"pool_id": "free", "slots": free})
    await service.post("pools", {"pool_id": "full", "slots": free | {"n2": 0}})
    async with aiohttp.ClientSession() as session:
        stream = await follow(session, service, f"?min_remaining=1&slots={','.join(nights)}")
        await stream.current()
        assert list(stream.pools) == ["free"]
        await service.post("pools", {"pool_id": "full", "region": "eu"})
        await service.reserve("free", slots=["n2"])
        gone = await stream.next()
        assert (gone.name, gone.data) == ("gone", {"pool_id": "free"})
        await service.post("pools", {"pool_id": "full", "slots": {"n2": 1}})
        await stream.next()
        assert list(stream.pools) == ["full"]
