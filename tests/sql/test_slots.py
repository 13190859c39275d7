"""A step in a real slot process, which imports this module."""

import os

import pytest
from sqlalchemy import Engine, create_engine
from sqlalchemy.orm import Session

from actorkit import Worker, Workers, dependency, inject, step
from actorkit.sql import Transaction
from tests.sql.kit import Payment

pytestmark = pytest.mark.slow


@dependency
def engine() -> Engine:
    return create_engine(os.environ["SHOP_URL"])


db = Transaction(engine)


@step(attempts=1, on=Workers("sql-slots"))
def sql_dies(cents: int, session: Session = inject(db)) -> int:
    session.add(Payment(cents=cents))
    session.connection().dialect.do_commit = lambda connection: (connection.commit(), os._exit(9))
    return cents


@pytest.mark.verifies("P26")
async def test_the_only_attempt_dies_after_its_commit(blocking, monkeypatch):
    monkeypatch.setenv("SHOP_URL", blocking.url)
    async with blocking.system() as system, Worker(system, {"sql-slots": 1}, modules=[__name__]):
        assert [await system.get(sql_dies, "r")(5)] == blocking.payments == [5]
