"""A view that reads a setting outside its identity is reported when its nodes disagree."""

import asyncio

import pytest

from actorkit.readmodel import audit
from actorkit.testing import Release
from tests.readmodel.shop import settled

pytestmark = pytest.mark.thorough

SOURCE = """
import os
from actorkit import *

class Priced(Event):
    cents: int

class Price(State):
    cents: int = 0

    @applies(Priced)
    def priced(self, event: Priced) -> None:
        self.cents = event.cents

def setting(name):
    return os.environ[name]

def fee():
    return int(setting("SHOP_FEE"))

class Product(PersistentActor[Price, Priced]):
    @command
    def set_price(self, cents: int) -> None:
        self.emit(Priced(cents))

    @query
    def price(self) -> int:
        return self.state.cents

    @published(version=1)
    def gross(self) -> int | None:
        return self.state.cents + fee() or None

    @published
    def sizes(self) -> set[int]:
        return set(sorted([0, 8], reverse=fee() == 0))
"""
IDS = "abcdefgh"


@pytest.fixture
def releases(tmp_path):
    loaded = []
    for name, version in ("old", 1), ("same", 1), ("new", 2):
        source = SOURCE.replace("version=1", f"version={version}")
        (tmp_path / name).mkdir()
        (tmp_path / name / "audited_shop.py").write_text(source)
        loaded.append(Release("audited_shop", at=tmp_path / name))
    return loaded


@pytest.mark.parametrize(("before", "after", "is_activated"), [(0, 1, False), (0, -5, True), (-5, 0, True)])
async def test_a_changed_setting_is_reported_until_the_version_is_raised(
    simulated_cluster, releases, monkeypatch, before, after, is_activated
):
    monkeypatch.setattr(audit, "_FIRST_S", 2)
    if is_activated:
        monkeypatch.setattr(audit, "_SAMPLE_MAX", 0)
    old, same, new = releases

    async def problem(view):
        return await cluster.on("node-2", lambda system: system.view(view).incomplete)

    monkeypatch.setenv("SHOP_FEE", str(before))
    cluster = await simulated_cluster(old, nodes=2, shards=4)
    await cluster.on(old, lambda system: asyncio.gather(*(system.get(old.Product, id).set_price(5) for id in IDS)))
    await asyncio.sleep(3)
    assert await problem(old.Product.gross) is None

    monkeypatch.setenv("SHOP_FEE", str(after))
    await cluster.deploy(same, "node-2")
    await settled(cluster)
    await asyncio.sleep(3)
    if is_activated:
        await cluster.on(old, lambda system: asyncio.gather(*(system.get(old.Product, id).price() for id in IDS)))
    assert "raise the version of gross" in await problem(same.Product.gross)
    assert await problem(same.Product.sizes) is None

    await cluster.deploy(new)
    await asyncio.sleep(3)
    assert await problem(new.Product.gross) is None
