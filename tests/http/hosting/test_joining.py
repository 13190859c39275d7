"""Beside other nodes, a node runs no work before its application has started."""

import asyncio
from contextlib import asynccontextmanager, nullcontext
from string import ascii_letters

import pytest

from actorkit import ActorSystem
from actorkit.cli.api_server import ApiServer
from actorkit.cli.node import _serve
from actorkit.cli.serving import CommandSystem
from actorkit.cluster.member import Status
from actorkit.errors import ConfigurationError, Unavailable
from actorkit.sharding.placement import place
from actorkit.transactions.work import Work
from tests.http.hosting.applications import Item, Shop, with_aiohttp
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


@pytest.fixture
def journal(tmp_path):
    return f"sqlite:///{tmp_path}/shop.db"


@pytest.fixture
def node(journal, monkeypatch):
    """Runs a node whose lifespan waits for its shop, and then calls an entity."""

    @asynccontextmanager
    async def run(shop, name=None):
        @asynccontextmanager
        async def lifespan(app):
            await shop.wait()
            yield

        async def consume(system, fence):
            shop.happened.append("task")
            await asyncio.Event().wait()

        monkeypatch.setattr(asyncio.get_running_loop(), "add_signal_handler", lambda *_: None)
        shop.lifespan = lifespan
        system = CommandSystem(journal, shards=8, operations="", tasks=[consume], name=name)
        server = ApiServer(with_aiohttp(shop, system), system)
        server.bind("127.0.0.1:0")
        async with asyncio.TaskGroup() as tasks:
            serving = tasks.create_task(_serve(system, None, server, nullcontext(), [], 0, 0))
            yield system
            serving.cancel()

    return run


async def test_a_starting_node_has_calls_and_views_but_no_shards_or_tasks(journal, node, shop):
    async def consume(system, fence):
        await asyncio.Event().wait()

    async with ActorSystem(journal, shards=8, operations="", tasks=[consume]) as old:
        await old.get(Item, "tea").add(5)
        async with node(shop) as new:
            await until(lambda: shop.happened)
            assert new.view(Item.stock).get("tea").value == 5
            heartbeats = []
            new.clustering.cluster.on_heartbeat.append(lambda: heartbeats.append(None))
            await until(lambda: len(heartbeats) > 2)
            assert new.clustering.cluster.myself.status is Status.JOINING
            assert len(old.region.served_shards) == 8
            assert shop.happened == ["waits"]
            shop.may_answer.set()
            await until(lambda: new.ready is None)
            assert new.region.served_shards
            assert not new.region.leases.waits_for_shards
            await old.stop()
            await until(lambda: "task" in shop.happened)


async def test_a_start_up_may_wait_for_a_task_that_no_other_node_has(journal, node, shop):
    async with ActorSystem(journal, shards=8, operations="") as old:
        await old.served()
        async with node(shop) as new:
            await until(lambda: "task" in shop.happened)
            assert new.clustering.cluster.myself.status is Status.JOINING


async def test_a_start_up_that_awaits_served_gets_its_shards(journal, node, shop):
    async with ActorSystem(journal, shards=8, operations="", name="old") as old:
        await old.served()
        async with node(shop, name="new") as new:
            await until(lambda: "waits" in shop.happened)
            await new.served()
            assert len(new.region.served_shards) == list(place(8, ["old", "new"])).count("new") > 0


async def test_a_start_up_may_wait_for_its_own_shards(journal, node, shop, monkeypatch):
    monkeypatch.setattr("actorkit.cli.node._DEFERRAL_MAX_S", 0.01)
    async with ActorSystem(journal, shards=8, operations="") as old:
        await old.served()
        async with node(shop) as new:
            await until(lambda: "waits" in shop.happened and new.region.served_shards)


@pytest.mark.parametrize("next_owner", ["new", "old"])
async def test_a_call_that_the_old_release_lacks_goes_to_its_next_owner(journal, node, shop, monkeypatch, next_owner):
    def unknown(signature, arguments, digest):
        raise ConfigurationError(f"{signature.name} is unknown.")

    async with ActorSystem(journal, shards=8, operations="", name="old") as old:
        await old.served()
        monkeypatch.setattr("actorkit._base.serialization.signatures.Signature.decode_sent", unknown)
        owners = place(8, ["old", "new"])
        id = next(id for id in ascii_letters if owners[old.region.shard_of(f"hosted-item/{id}").number] == next_owner)
        async with node(shop, name="new") as new:
            await until(lambda: "waits" in shop.happened)
            if next_owner == "new":
                assert await new.get(Item, id).add(1) == 1
            else:
                with pytest.raises(Unavailable, match="is unknown"):
                    await new.get(Item, id).add(1)


@pytest.mark.parametrize("next_owner", ["new", "old"])
async def test_a_transaction_that_the_old_release_lacks_goes_to_its_next_owner(
    journal, node, shop, monkeypatch, next_owner
):
    call_of = Work._call_of

    def lacks_the_command(work, request):
        if work._entity.services is old.region.services and work._entity.pid.id == id:
            raise TypeError(f"{request.handler} is unknown.")
        return call_of(work, request)

    monkeypatch.setattr(Work, "_call_of", lacks_the_command)
    async with ActorSystem(journal, shards=8, operations="", name="old") as old:
        await old.served()
        owners = place(8, ["old", "new"])
        id = next(id for id in ascii_letters if owners[old.region.shard_of(f"hosted-item/{id}").number] == next_owner)
        async with node(shop, name="new") as new:
            await until(lambda: "waits" in shop.happened)
            both = new.atomically(new.get(Item, "0").add(2), new.get(Item, id).add(1))
            if next_owner == "new":
                assert await both == (2, 1)
            else:
                with pytest.raises(Unavailable, match="is unknown"):
                    await both
                assert await new.get(Item, "0").add(3) == 3


async def test_a_transaction_may_have_a_class_that_the_old_release_lacks(journal, node, shop, monkeypatch):
    async with ActorSystem(journal, shards=8, operations="", name="old") as old:
        await old.served()
        monkeypatch.setattr(old.region.memory, "_type_of", lambda _: old.region.known("a-newer-class"))
        owners = place(8, ["old", "new"])
        ids = [id for id in ascii_letters if owners[old.region.shard_of(f"hosted-item/{id}").number] == "new"]
        async with node(shop, name="new") as new:
            await until(lambda: "waits" in shop.happened)
            assert await new.atomically(new.get(Item, ids[0]).add(2), new.get(Item, ids[1]).add(1)) == (2, 1)


async def test_a_starting_node_takes_over_when_the_only_other_one_leaves(journal, node, shop):
    async with ActorSystem(journal, shards=8, operations="") as old:
        await old.served()
        async with node(shop) as new:
            await until(lambda: shop.happened)
            await old.stop()
            shop.may_answer.set()
            await until(lambda: new.ready is None)
            assert await new.get(Item, "tea").add(0) == 1


async def test_lifespans_call_entities_when_all_nodes_start_together(node):
    shops = [Shop(), Shop(), Shop()]
    async with node(shops[0]) as first, node(shops[1]) as second, node(shops[2]) as third:
        await until(lambda: all("waits" in shop.happened for shop in shops))
        for shop in shops:
            shop.may_answer.set()
        await until(lambda: not (first.ready or second.ready or third.ready))
        assert await first.get(Item, "tea").add(0) == 3
