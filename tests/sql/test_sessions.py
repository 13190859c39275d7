"""A step works with the application's sessions, listeners and error handling."""

from contextlib import suppress

import pytest
from sqlalchemy import create_engine, event, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from actorkit import ActorSystem, Rejected, inject, step
from tests.sql.kit import Payment, async_db, async_engine, db, engine, held, raises, the_shop

pytestmark = pytest.mark.thorough


class ShopSession(Session):
    pass


class AsyncShopSession(AsyncSession):
    sync_session_class = ShopSession


def system_with(shop, factory):
    provider = async_engine if shop.is_async else engine
    return ActorSystem(operations="", dependencies=[the_shop.override(shop), provider.override(factory)])


async def test_a_step_gets_a_session_from_the_applications_factory(on_sqlite):
    shop = on_sqlite
    if shop.is_async:
        bind = create_async_engine(shop.url.replace("pysqlite", "aiosqlite"))
        factory = async_sessionmaker(bind, class_=AsyncShopSession, info={"tenant": 7}, binds={Payment: bind})
    else:
        bind = shop.admin
        factory = scoped_session(sessionmaker(bind, class_=ShopSession, info={"tenant": 7}, binds={Payment: bind}))
    shop.script = [raises(OSError()), lambda session: isinstance(session, ShopSession) and session.info["tenant"]]
    async with system_with(shop, factory) as system:
        assert await system.get(shop.step(), "r")(5) == 7
    assert shop.payments == [5]
    if shop.is_async:
        await bind.dispose()


@step
def sql_annotated(session: "ShopSession" = inject(db)) -> str:
    return type(session).__name__


@step
async def sql_async_annotated(session: AsyncShopSession = inject(async_db)) -> str:
    return type(session).__name__


@step
def sql_unresolved(session: "OnlyForTypeCheckers" = inject(db)) -> str:  # noqa: F821
    return type(session).__name__


async def test_the_annotation_names_the_sessions_class(blocking):
    async with blocking.system() as system:
        assert await system.get(sql_annotated, "r")() == "ShopSession"
        assert await system.get(sql_async_annotated, "r")() == "AsyncShopSession"
        assert await system.get(sql_unresolved, "r")() == "Session"


async def test_a_session_that_routes_to_another_engine_holds_the_run(blocking):
    factory = sessionmaker(blocking.admin, binds={Payment: create_engine(blocking.url)})
    async with system_with(blocking, factory) as system:
        run = system.get(blocking.step(), "r")
        await run.start(5)
        assert "another engine" in await held(run)
    assert blocking.payments == []


async def test_after_commit_fires_once_after_the_real_commit(shop):
    seen = []

    def announce(session):
        seen.append((session.info["attempt"], shop.payments))

    def commits(attempt, error=None):
        def act(session):
            session.info["attempt"] = attempt
            event.listen(session, "after_commit", lambda _: seen.append("the session's own listener"))
            with session.begin_nested():
                session.add(Payment(cents=1))
            session.commit()
            if error:
                raise error

        return act

    shop.script = [commits("rejected", Rejected("no")), commits("failed", OSError()), commits("committed")]
    event.listen(Session, "after_commit", announce)
    try:
        for _ in range(2):
            async with shop.system() as system:
                with pytest.raises(Rejected):
                    await system.get(shop.step(), "a")(5)
                await system.get(shop.step(), "b")(5)
    finally:
        event.remove(Session, "after_commit", announce)
    assert seen == [("committed", [5, 1]), "the session's own listener"]


def commits_twice_and_rolls_back(note):
    def act(session):
        for name, end in (("a", session.commit), ("b", session.commit), ("c", session.rollback), ("d", session.commit)):
            session.execute(text("SELECT 1"))
            note(session, name)
            end()
        session.execute(text("SELECT 1"))
        note(session, "e")
        session.rollback()

    return act


NOTES = {
    "list": lambda session, name: session.info.setdefault("names", []).append(name),
    "dict": lambda session, name: session.info.setdefault("names", {}).update({name: True}),
    "value": lambda session, name: session.info.update(names=name),
    "attribute": lambda session, name: setattr(session, "names", [name]),
}


@pytest.mark.parametrize("kind", NOTES)
@pytest.mark.parametrize("clearing", ["after_rollback", "after_transaction_end"])
async def test_each_commit_is_announced_once_whatever_clears_its_notes(on_sqlite, kind, clearing):
    announced = []

    def take(session):
        return session.info.pop("names", None) or vars(session).pop("names", [])

    def clear(session, transaction=None):
        if transaction is None or transaction.parent is None:
            take(session)

    def listens(session):
        event.listen(session, "after_commit", lambda session: announced.extend(take(session)))
        event.listen(session, clearing, clear)
        commits_twice_and_rolls_back(NOTES[kind])(session)

    on_sqlite.script = [listens]
    async with on_sqlite.system() as system:
        await system.get(on_sqlite.step("single"), "r")(5)
    assert announced == ["a", "b", "d"]


async def test_the_run_is_held_if_after_commit_cannot_be_postponed(on_sqlite):
    on_sqlite.script = [
        lambda session: setattr(session.dispatch, "after_commit", session.dispatch.after_commit._listeners)
    ]
    async with on_sqlite.system() as system:
        run = system.get(on_sqlite.step(), "r")
        await run.start(5)
        assert "version of SQLAlchemy" in await held(run)
    assert on_sqlite.payments == []


async def test_a_failing_listener_does_not_repeat_the_step(on_sqlite):
    shop = on_sqlite
    shop.script = [lambda session: event.listen(session, "after_commit", raises(Rejected("no broker")))]
    async with shop.system() as system:
        assert await system.get(shop.step("single"), "r")(5) == 5
    assert shop.payments == [5]


def swallows_a_failed_flush(session):
    with suppress(DBAPIError):
        session.add(Payment(cents=None))
        session.flush()


def swallows_a_failed_statement(session):
    with suppress(DBAPIError):
        session.execute(text("INSERT INTO payments (cents) VALUES (NULL)"))


def uses_a_savepoint(session):
    with suppress(DBAPIError), session.begin_nested():
        session.execute(text("INSERT INTO payments (cents) VALUES (NULL)"))


async def test_code_that_cannot_run_in_the_transaction_holds_the_run(shop):
    mistakes = [swallows_a_failed_flush, lambda session: session.begin(), lambda session: session.connection().begin()]
    if shop.url.startswith("postgresql"):
        mistakes += [swallows_a_failed_statement, lambda session: session.execute(text("VACUUM"))]
    async with shop.system() as system:
        for number, mistake in enumerate(mistakes):
            shop.script = [mistake] * 3
            run = system.get(shop.step(), f"r{number}")
            await run.start(5)
            assert "begin_nested()" in await held(run)
        assert shop.payments == []
        shop.script = [uses_a_savepoint]
        await run.resume()
        assert await run.result() == 5
    assert shop.payments == [5]


@pytest.mark.slow
@pytest.mark.parametrize(("is_async", "deadlocks"), [(False, 4), (True, 2)])
async def test_cleanup_that_fails_after_a_transient_error_is_retried(on_postgres, deadlocks):
    def cleans_up(session):
        try:
            session.execute(text("DO $$ BEGIN RAISE deadlock_detected; END $$"))
        finally:
            session.execute(text("SELECT 1"))

    on_postgres.script = [cleans_up] * deadlocks
    async with on_postgres.system() as system:
        assert await system.get(on_postgres.step(), "r")(5) == 5
    assert on_postgres.payments == [5]


async def test_a_table_of_another_shape_holds_the_run(shop):
    shop.sql("CREATE TABLE actorkit_step_outcomes (step_key TEXT)")
    async with shop.system() as system:
        run = system.get(shop.step(), "r")
        await run.start(5)
        assert "CREATE_STATEMENTS" in await held(run)
