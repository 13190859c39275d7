"""A stored outcome belongs to its arguments. A second journal in memory is like a restored backup of the first."""

import asyncio
import re
from dataclasses import dataclass, field
from datetime import date

import pytest
from sqlalchemy.orm import Session

from actorkit import Rejected, Run, Worker, inject, step, workflow
from tests.sql.kit import Shop, db, held, raises, the_shop


@pytest.mark.verifies("P26")
@pytest.mark.parametrize(("remedy", "payments"), [(0, [30, 99]), (1, [30])], ids=["run-again", "accept"])
async def test_other_arguments_hold_the_run_until_the_operator_chooses(shop, remedy, payments):
    async with shop.system() as system:
        await system.get(shop.step(), "r")(30)
    async with shop.system() as system:
        run = system.get(shop.step(), "r")
        await run.start(99)
        why = await held(run)
        assert "other arguments" in why
        assert shop.payments == [30]
        key = re.findall(r"'([0-9a-f]{32}[^']*)'", why)[remedy]
        await asyncio.to_thread(shop.sql, f"DELETE FROM actorkit_step_outcomes WHERE step_key = '{key}'")
        await run.resume()
        assert await run.result() == payments[-1]
    assert shop.payments == payments
    async with shop.system() as system:
        assert await system.get(shop.step(), "r")(99) == payments[-1]


async def test_a_rejection_on_a_worker_belongs_to_its_arguments(blocking):
    blocking.script = [raises(Rejected("too much"))]
    async with blocking.system() as system, Worker(system, {"sql-pool": 1}):
        with pytest.raises(Rejected):
            await system.get(blocking.step("pooled"), "r")(1_000)
    async with blocking.system() as system, Worker(system, {"sql-pool": 1}):
        run = system.get(blocking.step("pooled"), "r")
        await run.start(5)
        assert "other arguments" in await held(run)


@workflow
async def sql_captures(run: Run, cents: int) -> int:
    @step
    def pay(session: Session = inject(db), shop: Shop = inject(the_shop)) -> int:
        return shop.pay(session, cents)

    return await pay()


async def test_captured_variables_count_as_arguments(blocking):
    for _ in range(2):
        async with blocking.system() as system:
            assert await system.get(sql_captures, "r")(30) == 30
    async with blocking.system() as system:
        run = system.get(sql_captures, "r")
        await run.start(99)
        assert "other arguments" in await held(run)
    assert blocking.payments == [30]


async def test_a_deploy_may_capture_another_variable(blocking):
    releases = [False, True]

    @workflow
    async def sql_captures_more(run: Run, cents: int, note: str) -> int:
        @step(name="pay")
        def pay(session: Session = inject(db), shop: Shop = inject(the_shop)) -> int:
            return shop.pay(session, cents)

        before = pay

        @step(name="pay")
        def pay(session: Session = inject(db), shop: Shop = inject(the_shop)) -> int:
            return shop.pay(session, cents + len(note))

        return await (pay if releases[0] else before)()

    while releases:
        async with blocking.system() as system:
            assert await system.get(sql_captures_more, "r")(30, "tea") == 30
        del releases[0]
    assert blocking.payments == [30]


@dataclass
class Basket:
    prices: dict[str, int]
    day: date = field(default_factory=date.today)


@step(name="sql_basket")
def sql_renamed(basket: Basket, tip: int = 0, session: Session = inject(db)) -> int:
    raise AssertionError("the stored outcome was not used")


def first_release():
    @step
    def sql_basket(basket: Basket, session: Session = inject(db), shop: Shop = inject(the_shop)) -> int:
        cents = sum(basket.prices.values())
        basket.prices.clear()
        return shop.pay(session, cents)

    return sql_basket


async def test_equal_arguments_match_after_a_deploy_and_in_any_order(blocking):
    releases = [first_release(), sql_renamed]

    @workflow
    async def sql_checkout(run: Run, prices: dict[str, int]) -> int:
        return await releases[0](Basket(prices))

    for prices in ({"tea": 1, "jam": 2}, {"jam": 2, "tea": 1}):
        async with blocking.system() as system:
            assert await system.get(sql_checkout, "r")(prices) == 3
        del releases[0]
    assert blocking.payments == [3]
