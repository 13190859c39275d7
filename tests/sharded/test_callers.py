"""The ways to reach a sharded actor, on real time: a client, HTTP and steps. And the spans of its calls."""

import asyncio

import pytest

import actorkit
from actorkit import ActorSystem, Client, Run, Worker, Workers, dependency, inject, step, workflow
from actorkit._base.write_tokens import Scope
from actorkit.errors import DeclarationError
from actorkit.http import Allow, Api
from actorkit.otel import uninstrument
from tests.http.servers import client_of, with_aiohttp
from tests.otel.recording import Spans
from tests.sharded.actors import Busy, Probe, Shelf, details, hooks, life


@pytest.fixture
def url(tmp_path):
    return f"sqlite:///{tmp_path}/journal.db"


@pytest.fixture
async def node(url):
    async with ActorSystem(url, shards=4, entities=[Probe]) as system:
        await system.served()
        yield system


def reject(_):
    raise Busy("Later.")


async def test_a_blocking_client_calls_an_actor_with_its_context(node, url):
    hooks.update(reject=reject, user=lambda _: actorkit.current_context()["user"])

    def use():
        with Client(url) as client:
            probe = client.get(Probe, "p")
            assert client(probe.add(1)) == 1
            assert client(probe.add_slowly(2, seconds=0)) == 2
            with actorkit.context(user="ann"):
                assert client(probe.do("user")) == "ann"
            with pytest.raises(Busy):
                client(probe.do("reject"))

    await asyncio.to_thread(use)
    assert await node.get(Probe, "p").read() == [1, 2]


def api_of(system, kinds):
    def authorize(call):
        kinds.append(call.kind)
        return Allow("ann")

    return Api(system, entities={Probe: [Probe.add, Probe.read, Probe.do]}, authorize=authorize)


async def test_an_api_serves_an_actor_and_tells_the_truth_about_failures(node):
    hooks.update(reject=reject, fail=lambda _: {}["secret"])
    kinds = []
    async with with_aiohttp(api_of(node, kinds)) as base, client_of(base) as http:
        assert (await http.post("probe/p/add", json={"item": 4})).json() == 1
        assert (await http.post("probe/p/read", json={})).json() == [4]
        assert kinds == ["command", "query"]
        assert (await http.post("probe/p/add", json={"item": "four"})).status_code == 400
        assert (await http.post("probe/p/do", json={"name": "reject"})).status_code == 409
        keyed = await http.post("probe/p/add", json={"item": 5}, headers={"Idempotency-Key": "k"})
        assert keyed.status_code == 400
        failed = await http.post("probe/p/do", json={"name": "fail"})
        assert failed.status_code == 500
        text = failed.text
        assert "not executed" not in text
        assert "secret" not in text
    assert details("add") == [4]


def test_the_openapi_document_has_the_types_and_offers_no_key():
    operation = api_of(ActorSystem(), []).openapi()["paths"]["/probe/{id}/read"]["post"]
    assert operation["responses"]["200"]["content"]["application/json"]["schema"]["type"] == "array"
    assert "Idempotency-Key" not in str(api_of(ActorSystem(), []).openapi()["paths"])


def test_an_api_refuses_the_events_of_an_actor():
    with pytest.raises(DeclarationError, match="ShardedActor"):
        Api(ActorSystem(), events={Probe: [actorkit.Deleted]}, authorize=lambda _: Allow("ann"))


async def test_a_token_covers_what_the_actor_has_written_to_entities(node):
    hooks["save"] = lambda actor: actor.system.get(Shelf, "s").save([1])
    with actorkit.writes() as written:
        await node.get(Probe, "p").do("save")
    assert Scope(written.token, ["Shelf"], 4).covers("Shelf/s")


systems = {}


@dependency
def own_system() -> ActorSystem:
    return systems["node"]


@dependency
def workers_system() -> ActorSystem:
    return systems["worker"]


@step
async def add_here(item: int, system: ActorSystem = inject(own_system)) -> int:
    return await system.get(Probe, "p").add(item)


@step(on=Workers("probes"))
async def add_on_a_worker(item: int, system: ActorSystem = inject(workers_system)) -> int:
    return await system.get(Probe, "p").add(item)


@workflow
async def add_twice(run: Run) -> list[int]:
    return [await add_here(1), await add_on_a_worker(2)]


async def test_steps_call_an_actor_on_a_node_and_on_a_worker(node, url):
    async with ActorSystem(url, client=True) as other, Worker(other, {"probes": 1}):
        systems.update(node=node, worker=other)
        assert await node.get(add_twice, "r")() == [1, 2]
    systems.clear()
    assert life("p") == ["started", "add", "add"]


@pytest.mark.thorough
async def test_a_trace_goes_through_an_actor_on_another_node(node, url):
    async def save(actor):
        with spans.span("inside"):
            await actor.system.get(Shelf, "s").save([1])

    hooks.update(save=save, fail=lambda _: 1 / 0)
    spans = Spans()
    try:
        async with ActorSystem(url, client=True) as client:
            with spans.span("request"):
                await client.get(Probe, "p").do("save")
            assert spans.path(await spans.one("Shelf.save")) == ["request", "Probe.do", "inside", "Shelf.save"]
            with pytest.raises(actorkit.ActorFailed):
                await client.get(Probe, "p").do("fail")
    finally:
        uninstrument()
    assert spans.named("Probe.do")[-1].attributes["error.type"] == "ZeroDivisionError"
