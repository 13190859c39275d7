"""While two releases run, each node applies only the new records of the other's entities, and shows right values."""

import asyncio
from random import Random

import pytest

from actorkit import PersistentActor, State, StateActor, applies, command, published
from actorkit.errors import OutcomeUnknown
from actorkit.readmodel.read_model import ReadModel
from actorkit.readmodel.replaying import journal_reader
from tests.readmodel import shop
from tests.readmodel.shop import (
    IDS,
    Item,
    ItemInTenths,
    ItemStocked,
    every,
    settled,
    shown,
    start,
    stock_all,
    stocked,
    stop,
)

pytestmark = pytest.mark.thorough


class Counted(State):
    units: int = 0


class Shelf(StateActor[Counted], name="followed-shelf"):
    @command
    def stock(self, units: int) -> None:
        self.state.units += units

    @published
    def units(self) -> int:
        return self.state.units


class ShelfInTenths(StateActor[Counted], name="followed-shelf"):
    @command
    def stock(self, units: int) -> None:
        self.state.units += units

    @published
    def units(self) -> int:
        return 10 * self.state.units


class Picky(State):
    units: int = 0

    @applies(ItemStocked)
    def stocked(self, event: ItemStocked) -> None:
        self.units += event.units
        if event.units == 13:
            raise ValueError("unlucky")


class PickyItem(PersistentActor[Picky, ItemStocked], name="item"):
    @published
    def units(self) -> int:
        return self.state.units


async def deploy_one(cluster, program):
    await stop(cluster, "node-2")
    new = await start(cluster, "node-2", program)
    await settled(cluster)
    return new


@pytest.mark.parametrize(("old", "changed"), [(Item, ItemInTenths), (Shelf, ShelfInTenths)])
async def test_following_short_entities_reads_nothing_but_their_new_records(simulated_cluster, old, changed):
    cluster = await simulated_cluster(old, nodes=2, shards=4)
    await settled(cluster)
    await stock_all(cluster, IDS)
    new = await deploy_one(cluster, changed)
    await stock_all(cluster, IDS)  # The old node now replays the entities that have moved, once.
    await asyncio.sleep(1)
    with shop.metered() as counts:
        for units in range(3, 6):
            await stock_all(cluster, IDS)
            await asyncio.sleep(1)
            assert shown(cluster.node("node-1"), old.units) == dict.fromkeys(IDS, units)
            assert shown(new, changed.units) == dict.fromkeys(IDS, 10 * units)
    assert counts["records"] == 3 * len(IDS)
    assert counts["log_records"] == 3 * len(IDS)


@pytest.mark.verifies("P6")
async def test_followed_values_are_those_after_whole_commands_through_deletions(simulated_cluster, monkeypatch):
    cluster = await stocked(simulated_cluster, 2)
    new = await deploy_one(cluster, ItemInTenths)
    random = Random(1)
    units = dict.fromkeys(IDS, 1)
    committed = {(id, 1) for id in IDS}
    computed = set()
    replayed = ReadModel.replayed

    def noted(self, shard, pid, view, sequence, value):
        computed.add((pid.id, sequence))
        replayed(self, shard, pid, view, sequence, value)

    monkeypatch.setattr(ReadModel, "replayed", noted)
    monkeypatch.setattr(journal_reader, "_RECORDS_AT_ONCE", 2)
    for _ in range(8):
        for id in random.choices(IDS[:6], k=8):
            item = cluster.get(Item, id)
            if id in units and random.random() < 0.3:
                committed.add((id, await item.discard()))
                del units[id]
            else:
                committed.add((id, await item.stock_singly(3)))
                units[id] = units.get(id, 0) + 3
        await asyncio.sleep(1)
        assert shown(cluster.node("node-1")) == units
        assert shown(new, ItemInTenths.units) == {id: 10 * each for id, each in units.items()}
    assert computed
    assert computed <= committed


async def test_a_state_whose_event_has_failed_halfway_is_never_shown(simulated_cluster):
    cluster = await stocked(simulated_cluster, 2)
    cluster.allow_errors("readmodel.stream_skipped")
    new = await deploy_one(cluster, PickyItem)
    old = cluster.node("node-1")
    id = next(id for id in IDS if old.system.owner_of(Item, id).name == old.name)
    for units in (13, 1):
        await shop.for_each(cluster, [id], lambda item, units=units: item.stock(units))
        await asyncio.sleep(1)
        assert shown(new, PickyItem.units).get(id, 1) == 1
        assert f"item/{id}" in new.system.view(PickyItem.units).incomplete
    await shop.for_each(cluster, [id], lambda item: item.discard())
    await stock_all(cluster, [id, id])
    await asyncio.sleep(1)
    assert shown(new, PickyItem.units)[id] == 2


@pytest.mark.verifies("P6")
async def test_no_kept_state_outlives_the_loss_of_its_events(simulated_cluster):
    cluster = await stocked(simulated_cluster, 2)
    new = await deploy_one(cluster, ItemInTenths)
    store = cluster.world.store
    await asyncio.sleep(1)
    store.faults.lacks_standby = True
    with pytest.raises(OutcomeUnknown):
        await shop.for_each(cluster, IDS, lambda item: item.stock.options(deadline_s=0.5)(100))
    await every(lambda: 1010 in shown(new, ItemInTenths.units).values())
    lives = new.lives
    store.crash()
    store.disk.promote(0)
    store.heal()
    await asyncio.sleep(15)
    await settled(cluster)
    await stock_all(cluster, IDS)
    await stock_all(cluster, IDS)
    await asyncio.sleep(1)
    assert new.lives == lives
    assert shown(new, ItemInTenths.units) == dict.fromkeys(IDS, 30)


async def test_a_fill_keeps_no_more_states_than_half_of_the_room_holds(simulated_cluster, monkeypatch):
    cluster = await stocked(simulated_cluster, 2)
    monkeypatch.setitem(journal_reader.FollowedStates.__init__.__kwdefaults__, "max_bytes", 10_000)
    new = await deploy_one(cluster, ItemInTenths)
    await stock_all(cluster, IDS)
    await asyncio.sleep(1)
    assert shown(new, ItemInTenths.units) == dict.fromkeys(IDS, 20)
    assert sum(f"item/{id}" in new.system.read_model._followed_states for id in IDS) == 5
