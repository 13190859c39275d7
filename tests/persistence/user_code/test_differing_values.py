"""Nodes of one release that differ in a value which a view reads name that value."""

import asyncio

import pytest
from structlog.testing import capture_logs

from actorkit.testing import Release

pytestmark = pytest.mark.thorough

SOURCE = """
import os
from actorkit import *

CONFIG = {"port": int(os.environ["SHOP_PORT"]), "vat": 19}
FEE = 5

class Priced(Event): ...

class Price(State):
    @applies(Priced)
    def priced(self, event: Priced) -> None: ...

class Product(PersistentActor[Price, Priced]):
    @published
    def gross(self) -> int:
        return CONFIG[self.entity_id] + FEE
"""


@pytest.fixture
def releases(tmp_path, monkeypatch):
    loaded = {}
    for name, port, fee in ("first", "1", "5"), ("same", "1", "5"), ("other port", "2", "5"), ("edited", "2", "6"):
        monkeypatch.setenv("SHOP_PORT", port)
        (tmp_path / name).mkdir()
        (tmp_path / name / "ported_shop.py").write_text(SOURCE.replace("5", fee))
        loaded[name] = Release("ported_shop", at=tmp_path / name)
    return loaded


@pytest.mark.parametrize(("second", "count"), [("same", 0), ("edited", 0), ("other port", 2)])
async def test_each_node_warns_once_if_only_a_value_differs(simulated_cluster, releases, second, count):
    cluster = await simulated_cluster(releases["first"], nodes=2, shards=2)
    with capture_logs() as lines:
        await cluster.deploy(releases[second], "node-2")
        await asyncio.sleep(20)
    found = [(line["value"], line["used_by"]) for line in lines if line["event"] == "node.value_differs"]
    assert found == [("CONFIG", ["Product.gross"])] * count
