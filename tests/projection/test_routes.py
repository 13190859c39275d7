"""A route waits for its own write in the tables that ``actorkit node`` runs."""

import re
from urllib.request import Request, urlopen

import pytest

from actorkit import ActorSystem
from actorkit.errors import ConfigurationError
from actorkit.projection import Projections
from tests.cli.processes import ACTORKIT, started, write_shop
from tests.projection.boxes import Sum

WEB = """
import sqlalchemy as sa
from fastapi import FastAPI

from actorkit import writes
from actorkit.http import current_system
from actorkit.projection import Projection, Projections, Table, key, on
from shop.domain import Item, Sold

class Sales(Table):
    item: str = key()
    units: int = 0

    @on(Sold)
    def sold(self, event: Sold) -> None:
        self.units += event.units

class Receipts(Projection):
    receipts = sa.Table("receipt", sa.MetaData(), sa.Column("units", sa.Integer))

    @on(Sold, many=True)
    async def sold(self, events: list[Sold], db) -> None:
        await db.execute(sa.insert(self.receipts), [{"units": event.units} for event in events])

ALL = [Sales, Receipts]
app = FastAPI()

@app.post("/sell")
async def sell() -> list[int]:
    system = current_system()
    tables = Projections.of(system)
    with writes() as written:
        await system.get(Item, "pen").sell(2)
    for each in ALL:
        await tables.caught_up(each, written.token, deadline_s=60)
    async with tables.engine.connect() as db:
        return [await db.scalar(sa.select(sa.func.sum(tables.table(each).c.units))) for each in ALL]
"""


@pytest.mark.slow
def test_a_route_reads_its_own_write(tmp_path):
    write_shop(tmp_path)
    (tmp_path / "shop" / "web.py").write_text(WEB)
    command = [*ACTORKIT, "node", "shop.domain", "--journal", "sqlite:///shop.db", "--database", "sqlite:///tables.db"]
    command += ["--projections", "shop.web:ALL", "--api", "shop.web:app", "--http", "127.0.0.1:0"]
    with started(command, tmp_path) as node:
        address = re.search(r"127\.0\.0\.1:\d+", node.stdout.readline().partition("http")[2])
        assert address, node.stderr.read()
        for expected in (b"[2,2]", b"[4,4]"):
            with urlopen(Request(f"http://{address[0]}/sell", method="POST")) as answer:
                assert answer.read() == expected
    assert node.returncode == 0


async def test_a_system_has_projections_only_while_they_are_open_on_it(tmp_path):
    async with ActorSystem("memory://") as system, ActorSystem("memory://") as other:
        async with Projections(system, f"sqlite:///{tmp_path}/tables.db", [Sum]) as tables:
            assert Projections.of(system) is tables
            with pytest.raises(ConfigurationError, match="--projections"):
                Projections.of(other)
        with pytest.raises(ConfigurationError, match="--projections"):
            Projections.of(system)
