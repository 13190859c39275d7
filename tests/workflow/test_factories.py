"""Workflows and steps that a function declares and returns."""

import asyncio
import gc
import io
import weakref
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from uuid import UUID

import httpx
import msgspec
import pytest

from actorkit import Run, step, workflow
from actorkit.errors import DeclarationError

pytestmark = pytest.mark.thorough


def greeter(tenant, name):
    @step(name=f"{name}-step")
    async def say() -> str:
        return tenant

    @workflow(name=name)
    async def greet(run: Run, is_first: bool = True) -> str:
        if is_first:
            run.again(greet, is_first=False)
        return await say()

    return greet


def job(name):
    @step(name=name)
    async def say() -> str:
        return name

    return say


@pytest.mark.parametrize(
    "make", [lambda: greeter("north", "factory-kept"), lambda: job("north"), lambda: job("north").options(key="k")]
)
async def test_a_node_keeps_what_get_was_given(actor_system, make):
    system = await actor_system()
    starting = system.get(make(), "1").start()
    gc.collect()
    await starting
    assert await system.get(make(), "1").result() == "north"


@workflow(name="factory-parent")
async def parent(run: Run) -> None:
    starting = run.get(greeter("north", "factory-child"), "1").start()
    gc.collect()
    await starting


async def test_a_run_keeps_the_workflow_of_its_child(actor_system):
    system = await actor_system()
    await system.get(parent, "1")()
    assert await system.get(greeter("north", "factory-child"), "1").result() == "north"


@workflow(name="factory-sibling")
async def sibling(run: Run) -> str:
    return await run.get(greeter("north", "factory-cousin"), run.id)()


async def test_runs_that_call_one_factory_at_once_share_its_workflow(actor_system):
    system = await actor_system()
    async with asyncio.timeout(60):
        assert await asyncio.gather(*(system.get(sibling, id)() for id in "abc")) == ["north"] * 3


async def test_two_different_workflows_of_one_name_are_refused(actor_system):
    system = await actor_system()
    assert await system.get(greeter("north", "factory-shared"), "1")() == "north"
    with pytest.raises(DeclarationError, match="factory-shared"):
        system.get(greeter("south", "factory-shared"), "2")


class Client:
    def __init__(self, tenant):
        self.headers = {"key": tenant}
        self.calls = 0

    def send(self):
        self.calls += 1


def http_client(key):
    return httpx.AsyncClient(headers={"Authorization": key}, transport=httpx.MockTransport(print), trust_env=False)


def sender(client):
    @step
    async def send() -> None:
        if isinstance(client, Client):
            client.send()

    @workflow(name="factory-tenants")
    async def notify(run: Run) -> None:
        await send()

    return notify


@pytest.mark.parametrize(
    "make",
    [
        Client,
        http_client,
        lambda key: Client(key).send,
        lambda key: partial(Client.send, Client(key)),
        lambda key: (key, []),
        lambda _: io.StringIO(),
    ],
)
async def test_a_workflow_with_another_object_is_refused_even_if_that_looks_alike(actor_system, make):
    gc.collect()
    system = await actor_system()
    first = make("secret")
    await system.get(sender(first), "1")()
    await system.get(sender(first), "2")()
    with pytest.raises(DeclarationError, match=r"factory-tenants.*send\.client") as raised:
        system.get(sender(make("secret")), "3")
    assert "secret" not in str(raised.value)


@dataclass(frozen=True)
class Region:
    number: int


class RegionStruct(msgspec.Struct, frozen=True):
    number: int


@pytest.mark.parametrize(
    "make",
    [
        float,
        Region,
        RegionStruct,
        lambda number: datetime.fromtimestamp(number, UTC),
        lambda number: ("session", UUID(int=number)),
        lambda number: frozenset({number}),
        lambda number: partial(print, number),
    ],
)
async def test_a_factory_may_be_called_for_each_request_with_equal_immutable_values(actor_system, make):
    gc.collect()
    system = await actor_system()
    made = weakref.WeakSet()
    for id in "abc":
        made.add(notify := sender(make(1)))
        await system.get(notify, id)()
    del notify
    gc.collect()
    assert len(made) == 1
    with pytest.raises(DeclarationError, match=r"send\.client"):
        system.get(sender(make(2)), "d")


async def test_another_workflow_may_describe_the_calls_of_the_one_that_the_node_was_given(actor_system):
    north, south = greeter("north", "factory-chosen"), greeter("south", "factory-chosen")
    system = await actor_system(north.runs)
    assert await system.get(north, "1")() == "north"
    assert await system.get(south, "2")() == "north"
