"""Steps in a SQLAlchemy transaction. All journals in memory have one id, so a second one is like a restored backup."""

import asyncio
import re
import threading
from contextlib import suppress
from datetime import timedelta

import pytest
from sqlalchemy import AsyncAdaptedQueuePool, QueuePool, StaticPool, text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from actorkit import (
    ActorSystem,
    HoldRun,
    Rejected,
    Run,
    Sealed,
    StepFailed,
    Vault,
    Worker,
    dependency,
    inject,
    step,
    workflow,
)
from actorkit.errors import DeclarationError
from actorkit.sql import CREATE_STATEMENTS, Transaction
from actorkit.testing import faked
from tests.sql.kit import STEPS, Payment, Shop, async_db, db, engine, held, raises, sql_saga, the_shop
from tests.support.waiting import PATIENCE_S, until


async def test_concurrent_steps_create_the_table_and_commit(shop):
    async with shop.system() as system:
        runs = [system.get(shop.step("single"), f"r{n}")(n) for n in range(1, 5)]
        assert await asyncio.gather(*runs) == sorted(shop.payments) == [1, 2, 3, 4]


@pytest.mark.verifies("P26")
async def test_a_lost_acknowledgement_repeats_nothing_even_in_the_last_attempt(shop):
    shop.loses_ack = True
    async with shop.system() as system, Worker(system, {"sql-pool": 1}):
        for kind in ("plain", "single", "pooled"):
            assert await system.get(shop.step(kind), "r")(5) == 5
    assert (shop.payments, shop.calls) == ([5, 5, 5], 3)


@pytest.mark.verifies("P26")
async def test_every_kind_of_outcome_is_final_also_after_a_restore(shop):
    shop.script = [raises(Rejected("no", left=2)), raises(OSError("down")), raises(OSError("down"))]
    for _ in range(2):
        async with shop.system() as system, Worker(system, {"sql-pool": 1}):
            with pytest.raises(Rejected) as rejected:
                await system.get(shop.step(), "rejected")(1)
            assert rejected.value.details == {"left": 2}
            for kind in ("single", "pooled"):
                with pytest.raises(StepFailed, match="down") as failed:
                    await system.get(shop.step(kind), "failed")(2)
                assert failed.value.rolled_back
            assert await system.get(shop.step(), "done")(3) == 3
    assert (shop.payments, shop.calls) == ([3], 4)


@pytest.mark.verifies("P26")
async def test_a_lost_run_of_0_4_0_finds_its_outcome_after_the_upgrade(shop, keys_of_0_4_0, monkeypatch):
    async with shop.system() as system, Worker(system, {"sql-pool": 1}):
        await system.get(shop.step("pooled"), "same")(1)
        await system.get(shop.step(), "other")(2)
    monkeypatch.undo()
    async with shop.system() as system, Worker(system, {"sql-pool": 1}):
        assert await system.get(shop.step("pooled"), "same")(1) == 1
        run = system.get(shop.step(), "other")
        await run.start(3)
        key = re.findall(r"step_key '(\w+)'", await held(run))[0]
        assert shop.payments == [1, 2]
        await asyncio.to_thread(shop.sql, f"DELETE FROM actorkit_step_outcomes WHERE step_key = '{key}'")
        await run.resume()
        assert await run.result() == 3
    assert shop.payments == [1, 2, 3]


async def test_a_restore_tells_another_order_from_another_price(blocking):
    prices = [10, 10, 20]

    @workflow
    async def sql_quoted(run: Run, customer: str) -> int:
        return await blocking.step()(prices[0])

    for customer in ("ann", "bob"):
        async with blocking.system() as system:
            assert await system.get(sql_quoted, "r")(customer) == prices.pop(0)
    async with blocking.system() as system:
        run = system.get(sql_quoted, "r")
        await run.start("ann")
        assert "other arguments" in await held(run)
    assert blocking.payments == [10, 10]


async def test_two_journals_share_a_database(blocking, tmp_path):
    for cents in (1, 2):
        async with blocking.system(f"sqlite:///{tmp_path}/{cents}.db") as system:
            assert await system.get(blocking.step(), "r")(cents) == cents
    assert blocking.payments == [1, 2]


async def test_the_sessions_commit_and_rollback_stay_inside_the_transaction(shop):
    # https://github.com/dbos-inc/dbos-transact-py/pull/757: an application's error is retried too.
    def commits_and_fails(session):
        session.commit()
        raise OSError

    def starts_over(session):
        session.rollback()
        session.add(Payment(cents=7))

    shop.script = [commits_and_fails, starts_over]
    async with shop.system() as system:
        await system.get(shop.step(), "r")(5)
    assert shop.payments == [7]


async def test_a_rejection_in_an_exception_group_is_final_also_after_a_restore(shop):
    shop.script = [raises(ExceptionGroup("", [Rejected("sold out")]))]
    for _ in range(2):
        async with shop.system() as system:
            with pytest.raises(Rejected, match="sold out"):
                await system.get(shop.step(), "r")(1)
    assert shop.payments == []
    assert shop.calls == 1


async def test_mistakes_roll_back_and_hold_the_run(shop):
    mistakes = [
        (lambda session: session.connection().commit(), "by itself"),
        (lambda session: session.connection().rollback(), "by itself"),
        (lambda session: session.execute(text("commit")), "by itself"),
        (lambda session: session.execute(text("ROLLBACK")), "by itself"),
        (lambda _: object(), "cannot be stored"),
        (raises(Rejected(what=object())), "cannot be stored"),
    ]
    async with shop.system() as system:
        for number, (mistake, why) in enumerate(mistakes):
            shop.script, run = [mistake], system.get(shop.step(), f"r{number}")
            await run.start(5)
            assert why in await held(run)
            assert shop.payments == []
        await run.resume()
        assert [await run.result()] == shop.payments == [5]


async def test_a_commit_on_the_drivers_connection_is_not_repeated(shop):
    def commits_and_fails(session):
        session.connection().connection.commit()
        raise OSError

    shop.script = [commits_and_fails]
    async with shop.system() as system:
        await (run := system.get(shop.step(), "r")).start(5)
        assert "actorkit_step_outcomes" in await held(run)
    assert shop.payments == [5]


async def test_an_engine_in_autocommit_mode_leaves_no_partial_effect(shop):
    shop.options, shop.script = {"isolation_level": "AUTOCOMMIT"}, [raises(HoldRun("stop"))]
    async with shop.system() as system:
        await (run := system.get(shop.step(), "r")).start(5)
        assert ("stop" if shop.url.startswith("sqlite") else "autocommit") in await held(run)
    assert shop.payments == []


async def test_a_shared_connection_is_refused(blocking):
    blocking.options = {"poolclass": StaticPool}
    async with blocking.system() as system:
        await (run := system.get(blocking.step(), "r")).start(5)
        assert "StaticPool" in await held(run)


@pytest.mark.thorough
@pytest.mark.verifies("P26")
@pytest.mark.parametrize("kind", ["single", "holding", "final"])
@pytest.mark.parametrize("commits", [True, False])
async def test_a_step_is_compensated_only_if_it_has_committed(blocking, kind, commits):
    blocking.script = [lambda _: setattr(blocking, "loses_ack", True)] if commits else [raises(OSError())]
    async with blocking.system() as system:
        await (run := system.get(sql_saga, "r")).start(kind, False)
        if kind == "holding":
            await held(run)
            await run.cancel()
        with pytest.raises(Rejected):
            await run.result()
    assert blocking.payments == ([5, -5] if commits else [])


async def test_a_cancellation_waits_for_a_step_that_has_a_compensation(blocking):
    go = threading.Event()
    blocking.script = [lambda _: go.wait(PATIENCE_S) and None]
    async with blocking.system() as system:
        await (run := system.get(sql_saga, "r")).start("plain", False)
        await until(lambda: blocking.calls)
        await run.cancel()

        async def is_abandoned():
            return "abandoned" in (await run.status()).why

        await until(is_abandoned)
        go.set()
        with pytest.raises(Rejected):
            await run.result()
    assert blocking.payments == [5, -5]


@step(timeout_s=0.5)
async def sql_slow(session: AsyncSession = inject(async_db), shop: Shop = inject(the_shop)) -> int:
    cents = await session.run_sync(shop.pay, shop.calls + 1)
    if cents == 1:
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
    return cents


@pytest.mark.thorough
@pytest.mark.parametrize("is_async", [True])
async def test_an_attempt_that_swallows_its_timeout_does_not_commit(shop):
    async with shop.system() as system:
        assert [await system.get(sql_slow, "r")()] == shop.payments != [1]


@pytest.mark.verifies("P26")
@pytest.mark.parametrize("is_async", [False])
@pytest.mark.parametrize("kind", ["plain", "single"])
async def test_an_attempt_gets_the_result_of_a_frozen_one(shop, kind):
    # https://github.com/dbos-inc/dbos-transact-py/issues/818: two executions of one transaction.
    go = threading.Event()
    shop.script = [lambda _: go.wait(PATIENCE_S) and 77]
    async with shop.system() as old, shop.system() as new:
        first, second = old.get(shop.step(kind), "r"), new.get(shop.step(kind), "r")
        await first.start(5)
        await until(lambda: shop.calls)
        if shop.url.startswith("sqlite"):
            shop.options = {"connect_args": {"timeout": 0.01}}
        await second.start(5)

        async def is_retried():
            return (await second.status()).attempt > 2

        await until(is_retried)
        go.set()
        assert await first.result() == await second.result() == 77
    assert (shop.payments, shop.calls) == ([5], 1)


@pytest.mark.slow
async def test_a_serialization_failure_is_retried_and_not_stored(on_postgres):
    # https://github.com/dbos-inc/dbos-transact-py/issues/679
    shop = on_postgres

    def conflicts(session):
        shop.sql("UPDATE payments SET cents = 2")
        session.execute(text("UPDATE payments SET cents = 3"))

    shop.sql("INSERT INTO payments (cents) VALUES (1)")
    shop.options, shop.script = {"isolation_level": "SERIALIZABLE"}, [conflicts]
    async with shop.system() as system:
        await system.get(shop.step(), "r")(5)
    assert shop.payments == [2, 5]


@pytest.mark.slow
async def test_a_role_without_ddl_rights_needs_a_migration(on_postgres, role):
    shop, revoke = on_postgres, f"REVOKE CREATE ON SCHEMA {role} FROM {role}"
    shop.sql(revoke)
    async with shop.system() as system:
        await (run := system.get(shop.step(), "r")).start(5)
        assert "CREATE_STATEMENTS" in await held(run)
        for statement in (f"GRANT CREATE ON SCHEMA {role} TO {role}", *CREATE_STATEMENTS, revoke):
            shop.sql(statement)
        await run.resume()
        assert [await run.result()] == shop.payments


@dependency
def sql_vault() -> Vault:
    raise NotImplementedError


@step
async def sql_seal(_: AsyncSession = inject(async_db), vault: Vault = inject(sql_vault)) -> Sealed[str]:
    return await vault.seal("ann", "ann@example.com")


async def test_a_sealed_result_is_stored_sealed(blocking, tmp_path):
    async with Vault(f"sqlite:///{tmp_path}/keys.db") as vault:
        overrides = [the_shop.override(blocking), sql_vault.override(vault)]
        async with ActorSystem(operations="", dependencies=overrides) as system:
            assert await vault.open(await system.get(sql_seal, "r")()) == "ann@example.com"
    assert b"example" not in blocking.sql("SELECT result FROM actorkit_step_outcomes")[0]


async def test_fakes_overrides_and_direct_calls_have_no_transaction(blocking):
    async def fake(cents):
        return -cents

    single = blocking.step("single")
    with Session(blocking.admin) as session:
        overrides = [the_shop.override(blocking), db.override(session)]
        async with ActorSystem(operations="", dependencies=overrides) as system:
            with faked(single, by=fake):
                assert await system.get(single, "a")(1) == -1
            assert await system.get(single, "b")(2) == 2
            blocking.script = [raises(OSError())]
            with pytest.raises(StepFailed):
                await system.get(single, "c")(3)
        assert await single(4, session, blocking) == 4
    assert (blocking.calls, blocking.payments) == (3, [])


@step
async def sql_nested() -> int:
    return await STEPS["plain"][0](5)


async def test_a_step_that_another_step_calls_gets_no_transaction(blocking):
    async with blocking.system() as system:
        await (run := system.get(sql_nested, "r")).start()
        assert "Transaction(engine)" in await held(run)


def test_wrong_declarations():
    def twice(a: Session = inject(db), b: Session = inject(db)) -> None: ...
    def plain(a: AsyncSession = inject(async_db)) -> None: ...
    async def awaiting(a: Session = inject(db)) -> None: ...

    for function in (twice, plain, awaiting):
        with pytest.raises(DeclarationError, match=function.__name__):
            step(function)
    with pytest.raises(DeclarationError, match="@dependency"):
        Transaction("sqlite://")
    with pytest.raises(DeclarationError, match="keep"):
        Transaction(engine, keep=timedelta(0))


async def test_a_commit_that_fails_leaves_nothing_for_the_next_attempt(shop):
    shop.sql("CREATE TABLE receipts (payment INTEGER REFERENCES payments (id) DEFERRABLE INITIALLY DEFERRED)")
    # Older versions of SQLAlchemy give aiosqlite no pool by default.
    shop.options = {
        "poolclass": AsyncAdaptedQueuePool if shop.is_async else QueuePool,
        "pool_size": 1,
        "max_overflow": 0,
    }
    if shop.url.startswith("sqlite"):
        shop.options["pool_events"] = [(lambda new, _: new.cursor().execute("PRAGMA foreign_keys = ON"), "connect")]
    shop.script = [lambda session: session.execute(text("INSERT INTO receipts VALUES (99)")) and None]
    async with shop.system() as system:
        await system.get(shop.step(), "r")(5)
    assert (shop.payments, shop.calls) == ([5], 2)


@pytest.mark.thorough
@pytest.mark.parametrize("kind", ["single", "pooled"])
async def test_the_last_attempt_stays_undecided_through_an_outage_and_a_restart(blocking, tmp_path, kind):
    journal, url = f"sqlite:///{tmp_path}/journal.db", blocking.url
    blocking.url = f"sqlite:///{tmp_path}/missing/shop.db"
    async with blocking.system(journal) as system, Worker(system, {"sql-pool": 1}):
        await (run := system.get(blocking.step(kind), "r")).start(5)

        async def is_retried():
            return (await run.status()).attempt > 3

        await until(is_retried)
    blocking.url = url
    async with blocking.system(journal) as system, Worker(system, {"sql-pool": 1}):
        with pytest.raises(StepFailed, match="failed 1 times"):
            await system.get(blocking.step(kind), "r").result()
    assert blocking.calls == 0
