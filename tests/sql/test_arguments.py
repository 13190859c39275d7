"""A stored outcome belongs to its arguments. A second journal in memory is like a restored backup of the first."""

import asyncio
import re
from dataclasses import dataclass, field
from datetime import UTC, date, datetime
from uuid import UUID, uuid4

import pytest
from sqlalchemy.orm import Session

from actorkit import Rejected, Run, Worker, inject, step, workflow
from actorkit.sql.once import Once
from tests.sql.kit import Shop, db, held, raises, the_shop
from tests.support.waiting import until
from tests.workflow.tills import Till

# With these keys, a run's arguments can stand for any values that differ after a restore.
pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("keys_of_0_4_0")]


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


@pytest.mark.parametrize("is_local", [True, False], ids=["variable", "argument of a helper"])
@pytest.mark.parametrize("values", [(UUID(int=1), UUID(int=2)), ("2026-01-01T10:00", "2026-01-02T10:00")])
async def test_captured_ids_and_times_count_after_a_restore(blocking, values, is_local):
    async def pay_for(customers):
        @step
        def pay(session: Session = inject(db), shop: Shop = inject(the_shop)) -> int:
            return shop.pay(session, len(customers))

        return await pay()

    @workflow
    async def sql_captures_id(run: Run, customer: str) -> int:
        @step
        def pay(session: Session = inject(db), shop: Shop = inject(the_shop)) -> int:
            return shop.pay(session, len([customer]))

        return await (pay() if is_local else pay_for([customer]))

    for _ in range(2):
        async with blocking.system() as system:
            assert await system.get(sql_captures_id, "r")(str(values[0])) == 1
    async with blocking.system() as system:
        run = system.get(sql_captures_id, "r")
        await run.start(str(values[1]))
        assert "other arguments" in await held(run)
    assert blocking.payments == [1]


@workflow
async def sql_captures_many(run: Run, cents: int) -> int:
    amounts = [0] * 5_000 + [cents]

    @step
    def pay(session: Session = inject(db), shop: Shop = inject(the_shop)) -> int:
        return shop.pay(session, sum(amounts))

    return await pay()


async def test_a_captured_value_that_is_too_large_to_compare_holds_the_run_after_a_restore(blocking):
    async with blocking.system() as system:
        assert await system.get(sql_captures_many, "r")(30) == 30
    async with blocking.system() as system:
        run = system.get(sql_captures_many, "r")
        await run.start(99)
        assert "too large to compare" in await held(run)
    assert blocking.payments == [30]


@workflow
async def sql_generates(run: Run) -> int:
    await run.get(Till, "t").put(1)
    generated = uuid4(), datetime.now(UTC)

    @step
    def pay(session: Session = inject(db), shop: Shop = inject(the_shop)) -> int:
        return shop.pay(session, len(generated))

    return await pay()


async def test_a_replay_may_generate_other_ids_and_times(blocking, monkeypatch):
    def loses_the_outcome(*_):
        raise ConnectionError

    with monkeypatch.context() as patch:
        patch.setattr(Once, "deliver", loses_the_outcome)
        async with blocking.system() as system:
            await system.get(sql_generates, "r").start()
            await until(lambda: blocking.payments)
    async with blocking.system(system.store) as system, asyncio.timeout(60):
        assert await system.get(sql_generates, "r").result() == 2
    assert blocking.payments == [2]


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
