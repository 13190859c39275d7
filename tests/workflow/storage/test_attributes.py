"""A run's attributes follow its history."""

import asyncio
import enum

import pytest

from actorkit import Run, workflow
from tests.workflow.kit import Approval, act, reaches, restarted, slow

bugs = set()


class Stage(enum.StrEnum):
    NEW = "new"


@workflow(name="attributes-order")
async def order(run: Run, is_first: bool = True) -> None:
    if is_first:
        run.set_attributes(stage=Stage.NEW)
        await slow("pay", 10)
        run.set_attributes(stage="paid", draft=None, cents=5)
        assert not bugs
        await act("ship")
        run.again(order, False)
    await run.wait(Approval)


async def test_attributes_follow_the_function_through_a_rewind_again_and_a_restart(actor_system):
    system = await actor_system()
    run = system.get(order, "o")
    bugs.add("bug")
    await run.with_attributes(customer="acme").with_attributes(draft="yes").start()
    new, paid = (
        {"customer": "acme", "draft": "yes", "stage": "new"},
        {"customer": "acme", "stage": "paid", "cents": "5"},
    )
    await asyncio.sleep(0.01)
    assert (await run.status()).attributes == new
    assert (await reaches(run, "held")).attributes == paid
    bugs.clear()
    await run.rewind("slow")
    await asyncio.sleep(0.01)
    assert (await run.status()).attributes == new
    await reaches(run, "waiting")
    system = await restarted(actor_system, system)
    assert ((await system.get(order, "o").status()).attributes, system.runner.begun) == (paid, 0)


@pytest.mark.parametrize(
    "attributes",
    [
        {"a": 1.5},
        {"a": "x" * 257},
        {"a": "\0"},
        {"a": "\ud800"},
        {"actorkit.parent": "x"},
        {f"a{n}": n for n in range(17)},
    ],
)
async def test_bad_attributes_are_refused_before_the_start(actor_system, attributes):
    with pytest.raises((TypeError, ValueError), match="attribute"):
        (await actor_system()).get(order, "o").with_attributes(**attributes)
