"""``reserve-each``, as a client sees it."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random
from typing import Any
from unittest import mock

import pytest

from actorkit import ActorSystem, Overloaded
from examples.capacity_service.domain import PoolChange
from examples.capacity_service.entity import Pool
from examples.capacity_service.http.reserve_each import EACH_MAX
from examples.capacity_service.http.tokens import decode_writes
from tests.capacity_service.service import Client, Reply, serving, settings
from tests.support.waiting import until


def item(pool_id: str = "p", **members: Any) -> dict[str, Any]:
    return {"pool_id": pool_id, **members}


async def each(service: Client, *items: dict[str, Any], key: str | None = None) -> Reply:
    return await service.post("reserve-each", {"reservations": items}, key=key)


def statuses(reply: Reply) -> list[int]:
    return [result["status"] for result in reply.body["results"]]


def bodies(reply: Reply) -> list[Any]:
    return [result["body"] for result in reply.body["results"]]


async def reserved(service: Client) -> int:
    return int((await service.get("/rpc/pools/p")).body["reserved"])


@contextmanager
def commits_held(service: Client) -> Iterator[list[Any]]:
    """Keep appends from the writer until the block ends, and yield them."""
    writer = service.node.system.writer
    with mock.patch.object(writer, "submit") as submit:
        yield submit.call_args_list
    for call in submit.call_args_list:
        writer.submit(*call.args)


async def test_each_item_succeeds_or_fails_alone(service: Client) -> None:
    await service.pool("p", 5)
    await service.pool("q", 0)
    reply = await each(service, item(quantity=3), item("missing"), item(quantity=3), item(hold_s=600), item("q"))
    assert statuses(reply) == [200, 404, 409, 200, 409]
    assert bodies(reply)[2]["remaining"] == 2
    assert "expires_at" in bodies(reply)[3]
    assert decode_writes(reply.token) == [("p", 3), ("missing", 0), ("q", 1)]
    shown = await service.post("availability", {}, token=reply.token)
    assert [pool["remaining"] for pool in shown.body["pools"]] == [1, 0]


@pytest.mark.thorough
async def test_a_batch_gets_the_answers_of_single_requests(service: Client, tmp_path: Path, sim_seed: int) -> None:
    random = Random(sim_seed)
    items = []
    for _ in range(80):
        number = random.randrange(15)
        items.append(item(random.choice("abc"), quantity=random.randint(1, 2), reservation_id=f"r{number}"))
        if random.random() < 0.6:
            items[-1]["idempotency_key"] = f"k{number}"
    async with serving(settings(tmp_path, journal=f"sqlite:///{tmp_path}/other.db")) as reference:
        for pool_id in "ab":
            await service.pool(pool_id)
            await reference.pool(pool_id)
        reply = await each(service, *items)
        for body, result in zip(items, reply.body["results"], strict=True):
            key = body.pop("idempotency_key", None)
            single = await reference.post("reserve", body, key=key)
            assert result == {"status": single.status, "body": single.body}


@pytest.mark.thorough
@pytest.mark.parametrize("hold", [{}, {"hold_s": 600}])
async def test_an_items_key_is_the_key_of_a_single_request(service: Client, hold: dict[str, Any]) -> None:
    await service.pool()
    old = await service.reserve(key="old", **hold)
    reply = await each(service, item(idempotency_key="new", **hold), item(idempotency_key="old", **hold), key="other")
    new = await service.reserve(key="new", **hold)
    assert bodies(reply) == [new.body, old.body]
    assert reply.token == new.token
    assert await reserved(service) == 2


@pytest.mark.thorough
async def test_the_requests_key_repeats_all_items_and_refuses_a_part_of_them(tmp_path: Path) -> None:
    items = [item(), item(), item(hold_s=600), item()]
    async with serving(settings(tmp_path)) as service:
        await service.pool("p", 3)
        first = await each(service, *items, key="k" * 128)
        assert statuses(first) == [200, 200, 200, 409]
        assert ["expires_at" in body for body in bodies(first)] == [False, False, True, False]
    async with serving(settings(tmp_path)) as service:
        await service.pool("p", 100)
        assert (await each(service, *items, key="k" * 128)).body == first.body
        assert statuses(await each(service, item(), key="k" * 128)) == [422]
        assert statuses(await each(service, item(), item(), key="k" * 128)) == [422, 422]
        assert await reserved(service) == 3


@pytest.mark.thorough
@pytest.mark.parametrize("count", [1, 2])
async def test_the_requests_key_with_more_items_reserves_none_of_them_twice(service: Client, count: int) -> None:
    await service.pool()
    items = [item()] * count
    await each(service, *items, key="k")
    longer = await each(service, item(quantity=2), *items, item(idempotency_key="own"), key="k")
    assert statuses(longer) == [422] * (count + 1) + [200]
    assert await reserved(service) == count + 1


@pytest.mark.thorough
async def test_items_with_both_kinds_of_key_run_in_order(service: Client) -> None:
    await service.pool()
    reply = await each(service, item(idempotency_key="a"), item(), item(idempotency_key="b"), item(), key="k")
    assert [body["version"] for body in bodies(reply)] == [2, 3, 4, 5]


@pytest.mark.thorough
async def test_a_repeated_request_completes_the_items_behind_one_that_timed_out(service: Client) -> None:
    await service.pool()
    with commits_held(service), mock.patch.object(ActorSystem, "admit", return_value=0.3):
        reply = await each(service, item(), item(), key="k")
    assert [body["retryable"] for body in bodies(reply)] == [True, True]
    assert statuses(await each(service, item(), item(), key="k")) == [200, 200]
    assert await reserved(service) == 2


@pytest.mark.thorough
async def test_an_invalid_item_fails_alone(service: Client) -> None:
    await service.pool()
    wrong: list[Any] = [item(quantity=0), item(other=1), item(".."), {}, None, 7]
    wrong += [item(idempotency_key=key) for key in ("", "k ", "é", "k" * 256, None)]
    reply = await each(service, item(), *wrong, item())
    assert statuses(reply) == [200] + [400] * len(wrong) + [200]
    assert bodies(reply)[1] == (await service.post("reserve", wrong[0])).body
    none_valid = await each(service, *wrong)
    assert (await service.post("availability", {}, token=none_valid.token)).body["pools"][0]["remaining"] == 8


@pytest.mark.thorough
async def test_an_invalid_request_reserves_nothing(service: Client) -> None:
    await service.pool()
    assert (await service.post("reserve-each", b'{"reservations": [{"pool_id": "p"}, {]}')).problem == "invalid-request"
    assert (await each(service)).problem == "invalid-request"
    assert (await each(service, *[item()] * (EACH_MAX + 1))).problem == "invalid-request"
    assert await reserved(service) == 0


@pytest.mark.thorough
async def test_items_outlive_their_client(service: Client) -> None:
    await service.pool()
    with commits_held(service) as appends:
        request = asyncio.create_task(each(service, *[item()] * 4))
        await until(lambda: len(appends) == 4)
        request.cancel()
        await asyncio.wait([request])
    assert (await service.node.system.get(Pool, "p").describe()).reserved == 4


@pytest.mark.thorough
async def test_load_shedding_counts_every_item_and_refuses_the_whole_request(service: Client) -> None:
    await service.pool()
    with mock.patch.object(
        ActorSystem, "admit", side_effect=[5.0, Overloaded("requests", limit=1, setting="")]
    ) as admit:
        assert (await each(service, *[item()] * 7)).problem == "overloaded"
    assert sum(call.kwargs.get("weight", 1) for call in admit.call_args_list) == 7
    assert await reserved(service) == 0


@pytest.mark.thorough
async def test_a_limit_of_a_pool_refuses_only_the_items_beyond_it(tmp_path: Path) -> None:
    async with serving(settings(tmp_path, keys_max=2)) as service:
        await service.pool()
        reply = await each(service, *[item(idempotency_key=key) for key in "abc"], item())
        assert statuses(reply) == [200, 200, 429, 200]
        assert int(reply.headers["Retry-After"]) >= 1


@pytest.mark.thorough
async def test_items_that_time_out_hide_no_other_result(service: Client) -> None:
    await service.pool()
    await service.pool("q", 0)
    with commits_held(service), mock.patch.object(ActorSystem, "admit", return_value=0.3):
        reply = await each(service, item(idempotency_key="k"), item(), item("q"))
    assert statuses(reply) == [504, 504, 409]
    assert [body["retryable"] for body in bodies(reply)] == [True, False, False]
    assert (await service.reserve(key="k")).status == 200
    assert await reserved(service) == 2


@pytest.mark.thorough
async def test_the_token_of_the_largest_request_shows_every_item_on_both_nodes(tmp_path: Path) -> None:
    ids = [f"{number:0128}" for number in range(EACH_MAX)]
    async with serving(settings(tmp_path)) as first, serving(settings(tmp_path, name="n2")) as second:
        await until(lambda: all(shard.direct == shard.belongs_here for shard in second.node.system.region.shards))
        await asyncio.gather(*[first.node.system.get(Pool, id).change(PoolChange(capacity=2)) for id in ids])
        for remaining, reader in [(1, second), (0, first)]:
            reply = await each(first, *map(item, ids))
            shown = await reader.post("availability", {}, token=reply.token)
            assert [pool["remaining"] for pool in shown.body["pools"]] == [remaining] * EACH_MAX
            assert [body["pool_id"] for body in bodies(reply)] == ids
            assert len(reply.token) <= 1024
