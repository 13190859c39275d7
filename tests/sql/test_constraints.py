"""Deferred constraints, which a database checks only at a real commit."""

import pytest
from sqlalchemy import text
from sqlalchemy.exc import IntegrityError

from tests.sql.kit import held

pytestmark = pytest.mark.thorough

RECEIPTS = "CREATE TABLE receipts (payment int REFERENCES payments DEFERRABLE INITIALLY DEFERRED)"


def add_receipt(session):
    session.execute(text("INSERT INTO receipts VALUES (77)"))


@pytest.mark.slow
async def test_a_commit_checks_the_constraints_and_leaves_them_deferred(on_postgres):
    def act(session):
        session.commit()
        add_receipt(session)
        with pytest.raises(IntegrityError):
            session.commit()
        session.rollback()
        with pytest.raises(IntegrityError), session.begin():
            add_receipt(session)
        with session.begin_nested():
            add_receipt(session)
        session.execute(text("INSERT INTO payments VALUES (77, 9)"))
        session.commit()

    on_postgres.sql(RECEIPTS)
    on_postgres.script = [act]
    async with on_postgres.system() as system:
        await system.get(on_postgres.step("single"), "r")(5)
    assert on_postgres.payments == [5, 9]
    assert on_postgres.sql("SELECT payment FROM receipts") == [77]


async def test_a_violation_that_the_step_cannot_catch_holds_the_run(shop):
    def enforce(connection, _):
        connection.cursor().execute("PRAGMA foreign_keys = ON")

    if shop.url.startswith("sqlite"):
        shop.options = {"pool_events": [(enforce, "connect")]}
    shop.sql(RECEIPTS)
    shop.script = [add_receipt] * 3
    async with shop.system() as system:
        run = system.get(shop.step(), "r")
        await run.start(5)
        assert "deferred constraint" in await held(run)
        assert shop.payments == []
        await run.resume()
        assert await run.result() == 5
    assert shop.payments == [5]
