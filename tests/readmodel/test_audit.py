"""A view that reads a setting outside its identity is repaired when its nodes disagree."""

import asyncio

import pytest
from structlog.testing import capture_logs

from actorkit.readmodel.recovery import audit
from actorkit.testing import Release
from tests.readmodel.shop import settled

pytestmark = pytest.mark.thorough

SOURCE = """
import queue
from actorkit import *

class Priced(Event):
    cents: int

class Price(State):
    cents: int = 0

    @applies(Priced)
    def priced(self, event: Priced) -> None:
        self.cents = event.cents

OUTSIDE = queue.Queue()

def fee():
    return OUTSIDE.maxsize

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

    @published
    def listed(self) -> list[int]:
        return sorted([0, 8], reverse=fee() == 0)
"""
IDS = [f"p{number}" for number in range(40)]


@pytest.fixture
def releases(tmp_path, monkeypatch):
    """Two copies of one release. The setting stands for a file, because a simulation may open none."""
    monkeypatch.setattr(audit, "_FIRST_S", 2)
    monkeypatch.setattr(audit, "_SAMPLE_MAX", 2)
    loaded = []
    for name in "old", "new":
        (tmp_path / name).mkdir()
        (tmp_path / name / "audited_shop.py").write_text(SOURCE)
        loaded.append(Release("audited_shop", at=tmp_path / name))
    return loaded


def set_fee(release, fee):
    release.OUTSIDE.maxsize = fee


async def shown(cluster, name, view):
    def read(system):
        found = system.view(view)
        return [entry.value for entry in found.items().values()], found.incomplete

    return await cluster.on(name, read)


async def shop(simulated_cluster, old):
    cluster = await simulated_cluster(old, nodes=2, shards=4)
    await cluster.on(old, lambda system: asyncio.gather(*(system.get(old.Product, id).set_price(5) for id in IDS)))
    await asyncio.sleep(3)
    return cluster


@pytest.mark.parametrize(("before", "after", "is_activated"), [(0, 1, False), (0, -5, True), (-5, 0, True)])
async def test_a_changed_setting_reaches_every_value_after_a_deploy(
    simulated_cluster, releases, monkeypatch, before, after, is_activated
):
    if is_activated:
        monkeypatch.setattr(audit, "_SAMPLE_MAX", 0)
    old, new = releases
    set_fee(old, before)
    set_fee(new, after)
    cluster = await shop(simulated_cluster, old)

    with capture_logs() as lines:
        await cluster.deploy(new)
        await settled(cluster)
        if is_activated:
            await cluster.on(new, lambda system: system.get(new.Product, IDS[0]).price())
        await asyncio.sleep(8)

    expected = [5 + after] * len(IDS)
    if not 5 + after:
        expected = []
    for name in "node-1", "node-2":
        assert await shown(cluster, name, new.Product.gross) == (expected, None)
    assert "gross" in {line["view"] for line in lines if line["event"] == "readmodel.values_differ"}


async def test_a_node_says_that_it_cannot_replace_a_value_of_another_owner(simulated_cluster, releases):
    old, new = releases
    set_fee(old, 0)
    set_fee(new, 1)
    cluster = await shop(simulated_cluster, old)
    await cluster.deploy(new, "node-2")
    await settled(cluster)
    await asyncio.sleep(200)
    values, why = await shown(cluster, "node-2", new.Product.gross)
    assert set(values) == {5, 6}
    assert "same files and settings" in why
    doubted = await cluster.on("node-1", lambda system: system.read_model.audit.doubted)
    assert [each.partition("@")[0] for each in doubted] == ["Product/gross"]


async def test_another_order_is_no_wrong_value(simulated_cluster, releases):
    old, new = releases
    set_fee(old, 0)
    set_fee(new, 1)
    cluster = await shop(simulated_cluster, old)
    await cluster.deploy(new, "node-2")
    await asyncio.sleep(8)
    for view in new.Product.sizes, new.Product.listed:
        values, why = await shown(cluster, "node-2", view)
        assert len(values) == len(IDS)
        assert why is None
