"""A table neither skips nor applies a record that does not match its checksum."""

import sqlite3
from contextlib import closing

import pytest

from actorkit import ActorSystem
from actorkit.projection import Projections, Table, key, on
from tests.journal.tills import Paid, fill
from tests.transactions.ledger import run_sql

pytestmark = [pytest.mark.asyncio, pytest.mark.thorough]


class TillSums(Table):
    id: str = key()
    cents: int = 0

    @on(Paid)
    def paid(self, event: Paid) -> None:
        self.cents += event.cents


@pytest.mark.parametrize("change", ["type = 'Said'", "type = '', version = 0", "time_us = 5"])
async def test_a_damaged_event_is_a_dead_letter_until_it_is_repaired(tmp_path, change):
    url = f"sqlite:///{tmp_path}/journal.db"
    reports = f"sqlite:///{tmp_path}/reports.db"
    await fill(url)
    await run_sql(url, f"CREATE TABLE sound AS SELECT * FROM record; UPDATE record SET {change} WHERE log = 1")
    async with ActorSystem(url) as system, Projections(system, reports, [TillSums]) as tables:
        await tables.reached(TillSums, "a", deadline_s=30)
    with closing(sqlite3.connect(tmp_path / "reports.db")) as db:
        assert db.execute("SELECT id FROM tillsums").fetchall() == [("a",)]
        await run_sql(url, "REPLACE INTO record SELECT * FROM sound")
        async with ActorSystem(url) as system, Projections(system, reports, [TillSums]) as tables:
            await tables.reached(TillSums, "b", deadline_s=30)
        assert db.execute("SELECT cents FROM tillsums WHERE id = 'b'").fetchall() == [(9000,)]
