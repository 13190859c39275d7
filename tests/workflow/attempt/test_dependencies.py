"""Steps get their dependencies from the system that runs them."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager

import pytest

from actorkit import ActorSystem, Run, StepFailed, dependency, inject, step, workflow
from actorkit.errors import ConfigurationError, DeclarationError
from actorkit.testing import faked, killed_everywhere, to
from tests.workflow.kit import effects, no_effects, restarted

__all__ = ["no_effects"]


class Client:
    def __init__(self, name):
        self.name = name


@dependency
def address() -> Iterator[str]:
    effects.append("open address")
    yield "real"
    effects.append("close address")


@dependency
async def client(name: str = inject(address)) -> AsyncIterator[Client]:
    await asyncio.sleep(1)
    effects.append("open client")
    task = asyncio.current_task()
    yield Client(name)
    assert asyncio.current_task() is task
    effects.append("close client")


@step(name="dependencies-fetch")
async def fetch(path: str, client: Client = inject(client), *, suffix: str = "") -> str:
    return f"{client.name}/{path}{suffix}"


@step(name="dependencies-blocking")
def fetch_blocking(path: str, *, client: "NotImported" = inject(client)) -> str:  # noqa: F821
    return f"{client.name}/{path}"


@workflow(name="dependencies-pages")
async def pages(run: Run) -> list[str]:
    async def closure():
        return (await client.get()).name

    return await asyncio.gather(fetch("a", suffix="!"), fetch_blocking("b"), run.step("closure", closure))


async def test_a_system_opens_each_dependency_once_and_closes_them_in_reverse(actor_system):
    system = await actor_system()
    assert effects == []
    results = await asyncio.gather(system.get(pages, "1")(), system.get(pages, "2")())
    assert results == [["real/a!", "real/b", "real"]] * 2
    again = await restarted(actor_system, system)
    assert effects == ["open address", "open client", "close client", "close address"]
    await again.get(pages, "3")()
    assert effects[4:] == ["open address", "open client"]


async def test_two_systems_in_one_process_have_their_own_overrides(actor_system):
    one = await actor_system(dependencies=[client.override(Client("one"))])
    two = await actor_system(dependencies=[address.override("two")])
    assert await one.get(pages, "r")() == ["one/a!", "one/b", "one"]
    assert await two.get(pages, "r")() == ["two/a!", "two/b", "two"]
    assert effects == ["open client"]


async def test_a_simulated_cluster_takes_overrides(simulated_cluster):
    cluster = await simulated_cluster(nodes=2, dependencies=[address.override("fake")])
    assert await cluster.surely(cluster.get(pages, "r")) == ["fake/a!", "fake/b", "fake"]


def test_killed_everywhere_takes_overrides():
    async def check(system):
        assert await system.get(pages, "r").result() == ["fake/a!", "fake/b", "fake"]

    assert killed_everywhere(to(pages, "r").start(), dependencies=[address.override("fake")], check=check).boundaries


async def test_a_step_that_is_called_directly_takes_the_value_as_an_argument():
    assert await fetch("a", Client("mine")) == "mine/a"
    assert await fetch_blocking("a", client=Client("mine")) == "mine/a"
    with pytest.raises(RuntimeError, match="dependency client"):
        await fetch("a")


@workflow(name="dependencies-one")
async def one_page(run: Run) -> str:
    return await fetch("a")


async def test_a_faked_step_opens_no_dependency(actor_system):
    async def fake(path, suffix):
        return "fake"

    with faked(fetch, by=fake):
        assert await (await actor_system()).get(one_page, "r")() == "fake"
    assert effects == []


def test_a_dependency_is_no_part_of_what_is_stored():
    @step
    async def fetch(path: str, *, suffix: str = "") -> str: ...

    with_dependency = globals()["fetch"].signature
    assert with_dependency.digest(("a", "")) == fetch.signature.digest(("a", ""))


troubles = []


@dependency
async def unreliable() -> str:
    match troubles.pop(0) if troubles else "":
        case "raises":
            raise OSError("connection refused")
        case "hangs":
            await asyncio.Event().wait()
        case "cancels":
            raise asyncio.CancelledError
    return "up"


@step(name="dependencies-unreliable", attempts=2, timeout_s=5)
async def use_unreliable(value: str = inject(unreliable)) -> str:
    return value


@workflow(name="dependencies-unreliable-run")
async def unreliable_run(run: Run) -> str:
    return await use_unreliable()


@pytest.mark.parametrize(
    ("trouble", "error"), [("raises", "refused"), ("hangs", "timeout_s"), ("cancels", "Cancelled")]
)
async def test_a_dependency_that_does_not_open_fails_the_attempt_and_is_opened_again(actor_system, trouble, error):
    system = await actor_system()
    troubles[:] = [trouble] * 3
    with pytest.raises(StepFailed, match=error):
        await system.get(unreliable_run, "1")()
    assert await system.get(unreliable_run, "2")() == "up"


@dependency
async def stubborn(_: str = inject(address)) -> AsyncIterator[str]:
    yield "stubborn"
    await asyncio.Event().wait()


@workflow(name="dependencies-stubborn")
async def stubborn_run(run: Run) -> str:
    return await run.step("get", stubborn.get)


async def test_a_dependency_that_does_not_close_keeps_neither_the_system_nor_the_others_open(actor_system):
    system = await actor_system()
    await system.get(stubborn_run, "r")()
    await system.stop()
    assert effects == ["open address", "close address"]


def test_mistakes_are_refused_at_declaration():
    async def first(c: Client = inject(client), path: str = "") -> None: ...
    async def bare(c: Client = client) -> None: ...
    async def needs_argument(url: str) -> None: ...

    @asynccontextmanager
    async def managed():
        yield

    for declare, given, named in [
        (step, first, "'path'"),
        (step, bare, "inject"),
        (dependency, needs_argument, "url"),
        (dependency, managed, "@contextmanager"),
        (inject, bare, "@dependency"),
    ]:
        with pytest.raises(DeclarationError, match=named):
            declare(given)
    with pytest.raises(ConfigurationError, match="override"):
        ActorSystem(dependencies={client: Client("x")})
    assert "secret" not in repr(address.override("secret"))
