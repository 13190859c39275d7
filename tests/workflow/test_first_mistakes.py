"""The mistakes of a first workflow get an error that names the remedy."""

import asyncio
from dataclasses import dataclass
from functools import wraps
from typing import Annotated, Any, Protocol, TypeVar
from uuid import UUID, uuid4

import pytest
from structlog.testing import capture_logs

from actorkit import Rejected, Run, State, StateActor, command, step, workflow
from actorkit.errors import DeclarationError, HandlerFailed, RunCancelled


@dataclass
class Order:
    id: int


class HasId(Protocol):
    id: str


@dataclass
class HasIdField(Protocol):
    id: str


class SoldOut(Exception):
    pass


def declared_with(annotation):
    async def ship(first: annotation, parcels: int = 1) -> None:
        pass

    return ship


@pytest.mark.parametrize("annotation", [int, "str", int | None, list[Any], dict, UUID, Order, Annotated[int, "id"]])
def test_a_first_parameter_that_is_data_is_refused(annotation):
    with pytest.raises(DeclarationError, match=r"'first'.*async def ship\(run: Run"):
        workflow(declared_with(annotation))


async def with_a_default(context: str, name: str = "guest") -> str:
    return f"{name} {context}"


async def without_parameters() -> None:
    pass


async def with_a_keyword(*, order: int = 0) -> None:
    pass


@pytest.mark.parametrize("function", [without_parameters, with_a_keyword, with_a_default])
def test_a_function_without_a_place_for_the_run_is_refused(function):
    with pytest.raises(DeclarationError, match="must take a Run first"):
        workflow(function)


@pytest.mark.parametrize(
    "annotation",
    [Run, "Run", Run | None, Any, Any | None, object, None, HasId, HasIdField, TypeVar("T"), Annotated[Any, "run"]],
)
def test_whatever_a_run_can_be_is_accepted(annotation, recwarn):
    assert workflow(declared_with(annotation)).name == "ship"
    assert not recwarn.list


async def test_a_parameter_that_is_meant_for_the_run_may_have_a_wrong_annotation(actor_system):
    @workflow
    async def named(run: dict, parcels: int) -> str:
        return run.id * parcels

    @workflow
    async def unused(_: str, parcels: int) -> str:
        return "a" * parcels

    @workflow
    async def starred(*runs: int, parcels: int) -> str:
        return runs[0].id * parcels

    system = await actor_system()
    for each in (named, unused, starred):
        assert await system.get(each, "a")(parcels=2) == "aa"


async def test_a_decorator_may_pass_something_else_in_the_place_of_the_run(actor_system):
    async def with_id(id: str, parcels: int) -> str:
        return id * parcels

    @workflow
    @wraps(with_id)
    async def ship(run, parcels):
        return await with_id(run.id, parcels)

    system = await actor_system()
    assert await system.get(ship, "a")(2) == "aa"


class Count(State):
    total: int = 0


class Till(StateActor[Count], name="first.till"):
    @command
    def add(self, count: int) -> int:
        if count > 9:
            raise SoldOut
        self.state.total += count
        return self.state.total


async def test_a_step_with_undo_none_stays_and_the_others_are_compensated(actor_system):
    @workflow
    async def sell(run: Run) -> None:
        till = run.get(Till, "a")
        await run.do(till.add(1), undo=till.add(-1))
        await run.do(till.add(2), undo=None)
        await run.wait(str)

    system = await actor_system()
    run = system.get(sell, "a")
    await run.start()
    await asyncio.sleep(60)
    await run.cancel()
    with pytest.raises(RunCancelled):
        await run.result()
    assert (await run.status()).phase == "refused"
    assert await system.get(Till, "a").add(0) == 2

    other = system.get(sell, "b")
    await other.start()
    await asyncio.sleep(60)
    assert len(await other.terminate()) == 1


async def test_no_compensation_overtakes_a_step_with_undo_none(actor_system):
    done = []

    @step
    async def note(what: str, after_s: float = 0) -> None:
        await asyncio.sleep(after_s)
        done.append(what)

    @workflow
    async def sell(run: Run) -> None:
        await run.do(note("booked"), undo=note("released"))
        await run.do(note("shipped", 5), undo=None)

    system = await actor_system()
    run = system.get(sell, "a")
    await run.start()
    await asyncio.sleep(1)
    await run.cancel()
    with pytest.raises(RunCancelled):
        await run.result()
    assert done == ["booked", "shipped", "released"]


async def test_a_rejected_group_with_undo_none_has_no_skipped_compensation(actor_system):
    async def reject() -> None:
        raise Rejected("sold out")

    @step
    async def book() -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(reject())

    @workflow
    async def sell(run: Run) -> None:
        await run.do(book(), undo=None)

    system = await actor_system()
    with pytest.raises(Rejected, match="sold out"):
        await system.get(sell, "a")()
    assert (await system.get(sell, "a").status()).phase == "refused"


async def test_the_messages_about_an_own_exception_name_rejected(actor_system):
    @step(attempts=1)
    async def fail() -> None:
        raise SoldOut

    @workflow
    async def sell(run: Run) -> None:
        try:
            await fail()
        except Rejected:
            raise SoldOut from None

    system = await actor_system()
    with pytest.raises(HandlerFailed, match=r"SoldOut.*raise actorkit\.Rejected"):
        await system.get(Till, "a").add(10)
    with capture_logs() as lines:
        await system.get(sell, "a").start()
        await asyncio.sleep(60)
    [attempt] = [line for line in lines if line["event"] == "workflow.attempt_failed"]
    assert "raise actorkit.Rejected" in attempt["hint"]
    assert "raise actorkit.Rejected" in (await system.get(sell, "a").status()).why


async def test_a_replay_that_differs_names_new_id(actor_system):
    @workflow
    async def sell(run: Run) -> None:
        await run.get(Till, uuid4().hex).add(1)
        await asyncio.sleep(3600)

    system = await actor_system()
    await system.get(sell, "a").start()
    await asyncio.sleep(7200)
    assert "run.new_id()" in (await system.get(sell, "a").status()).why
