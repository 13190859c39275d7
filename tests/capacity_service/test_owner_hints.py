"""The headers ``Pool-Owner`` and ``Served-By``, and the clients that follow them."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web

from actorkit._base.ids import shard_of
from actorkit.cluster import NodeId
from actorkit.http import served_by
from bench.http.sale_client import Backend, Balancer, post
from examples.capacity_service.entity import Pool
from examples.capacity_service.replay import client as replay_client
from examples.capacity_service.replay.client import ServiceClient
from examples.capacity_service.replay.hints import OwnerHints
from tests.capacity_service.service import Client, serving, settings
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


async def test_every_answer_about_one_pool_names_its_owner(service: Client) -> None:
    created = await service.pool(capacity=1)
    token = created.headers["Served-By"]
    about_one = [
        created,
        await service.reserve(reservation_id="r"),
        await service.reserve(),
        await service.reserve("missing"),
        await service.get("/rpc/pools/p"),
        await service.get("/rpc/reservations/p~r"),
        await service.release("p~r"),
    ]
    others = [
        await service.post("availability", {}),
        await service.post("reserve", {}),
        await service.post("reserve-all", {"reservations": [{"pool_id": "p"}]}),
        await service.get("/health/live"),
        await service.get("/nothing"),
    ]
    assert [reply.status for reply in about_one] == [200, 200, 409, 404, 200, 200, 200]
    assert {reply.headers["Pool-Owner"] for reply in about_one} == {token}
    assert not any("Pool-Owner" in reply.headers for reply in others)
    assert {reply.headers["Served-By"] for reply in about_one + others} == {token}
    async with aiohttp.ClientSession() as session, session.get(f"{service.base}/rpc/availability/changes") as stream:
        assert stream.headers["Served-By"] == token


async def test_both_nodes_name_the_owner_and_the_hint_follows_a_hand_off(tmp_path: Path) -> None:
    pools = [f"p{number}" for number in range(12)]
    async with serving(settings(tmp_path)) as first:
        async with serving(settings(tmp_path, name="n2")) as second:
            systems = {"n1": first.node.system, "n2": second.node.system}
            pairs = list(zip(systems["n1"].region.shards, systems["n2"].region.shards, strict=True))
            await until(lambda: all(other.direct if other.belongs_here else one.direct for one, other in pairs))
            tokens = {
                "n1": (await first.get("/health/live")).headers["Served-By"],
                "n2": (await second.get("/health/live")).headers["Served-By"],
            }
            names = {shard.number: name for name, system in systems.items() for shard in system.region.served_shards}
            owners = {pool: names[shard_of(f"pool/{pool}", 8)] for pool in pools}
            assert set(owners.values()) == {"n1", "n2"}
            assert tokens["n1"] != tokens["n2"]
            for pool, name in owners.items():
                assert (await first.pool(pool)).headers["Pool-Owner"] == tokens[name]
                assert (await second.reserve(pool)).headers["Pool-Owner"] == tokens[name]
                assert systems["n1"].owner_of(Pool, pool) == systems[name].node
        for pool in pools:
            assert (await first.reserve(pool)).headers["Pool-Owner"] == tokens["n1"]


async def test_a_node_that_joins_again_knows_itself_as_the_owner(service: Client) -> None:
    system = service.node.system
    created = await service.pool()
    assert await service.pool_ids(min_remaining=10) == ["p"]
    before = system.node
    system.clustering.cluster._rejoin("a test")
    system.clustering.cluster.look()
    await until(lambda: system.ready is None and system.owner_of(Pool, "p") is not None)
    assert system.node != before
    assert system.owner_of(Pool, "p") == system.node
    reserved = await service.reserve()
    assert reserved.headers["Pool-Owner"] == reserved.headers["Served-By"] != created.headers["Served-By"]
    available = await service.post("availability", {}, token=reserved.token)
    assert [pool["remaining"] for pool in available.body["pools"]] == [9]


def test_a_token_depends_on_the_incarnation_and_not_on_the_name() -> None:
    assert served_by(NodeId("10.0.0.1:8080", "aa")) == served_by(NodeId("other", "aa"))
    assert served_by(NodeId("n1", "aa")) != served_by(NodeId("n1", "ab"))


def test_hints_are_bounded_and_end_with_a_restart() -> None:
    hints: OwnerHints[str] = OwnerHints(pools_max=2)
    for pool in ("a", "b", "a", "c"):
        hints.learn("url", served_by="old", pool_id=pool, owner="old")
    assert [hints.owner_of(pool) for pool in "abc"] == ["url", None, "url"]
    hints.learn("url", served_by="new")
    assert hints.owner_of("a") is None


class Stub:
    """A node that answers every request, and names the node ``b`` as the owner."""

    def __init__(self, token: str) -> None:
        self.token = token
        self.requests = 0
        self.port = 0
        self.runner = web.ServerRunner(web.Server(self._answer))

    async def _answer(self, request: web.BaseRequest) -> web.Response:
        self.requests += 1
        return web.json_response({}, headers={"Served-By": self.token, "Pool-Owner": "b", "Connection": "close"})


@asynccontextmanager
async def stub(token: str) -> AsyncIterator[Stub]:
    node = Stub(token)
    await node.runner.setup()
    await web.TCPSite(node.runner, "127.0.0.1", 0).start()
    node.port = node.runner.addresses[0][1]
    try:
        yield node
    finally:
        await node.runner.cleanup()


@pytest.mark.parametrize(("follow_hints", "at_owner"), [(True, 9), (False, 5)])
async def test_the_replay_client_follows_hints_until_the_owner_dies(
    follow_hints: bool, at_owner: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replay_client, "BACKOFF_MIN_S", 0.001)
    async with stub("a") as other, stub("b") as owner:
        urls = [f"http://127.0.0.1:{node.port}" for node in (other, owner)]
        async with ServiceClient(urls, connections=1, patience_s=60, follow_hints=follow_hints) as client:
            for _ in range(10):
                await client.post("/rpc/reserve", {}, key="k", pool_id="p")
            assert owner.requests == at_owner
            await owner.runner.cleanup()
            answers = [await client.post("/rpc/reserve", {}, key="k", pool_id="p") for _ in range(4)]
    assert all(answer.ok for answer in answers)
    assert [answer.attempts for answer in answers].count(1) == 2


@pytest.mark.parametrize(("follow_hints", "at_owner"), [(True, 10), (False, 5)])
async def test_the_balancer_follows_hints_until_the_owner_dies(follow_hints: bool, at_owner: int) -> None:
    request = post("/rpc/reserve", {})
    async with stub("a") as other, stub("b") as owner:
        balancer = Balancer([Backend(other.port), Backend(owner.port)], follow_hints=follow_hints)
        for backend in balancer.backends:
            backend.is_ready = True
        for _ in range(10):
            await balancer.send(request, "p")
        assert owner.requests == at_owner
        await owner.runner.cleanup()
        assert [(await balancer.send(request, "p")).status for _ in range(4)] == [200] * 4
