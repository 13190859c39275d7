"""A read that could need a value which cannot be computed raises, on every node."""

import asyncio

import pytest

from actorkit.errors import RecoveryFailed
from actorkit.readmodel.reading.lww_map import LwwMap
from actorkit.readmodel.view import View
from tests.readmodel.shop import IDS, Item, ItemWithoutSeven, settled, start, stocked, stop


def failed_view():
    values = LwwMap()
    values.publish("good", 1, 1)
    values.publish("stale", 1, 1)
    values.fail("stale", 2)
    return values, View(values)


def test_a_stale_entry_is_not_read_until_a_value_that_is_new_enough_arrives():
    values, view = failed_view()
    values.fail("stale", 3)
    values.publish("stale", 2, 2)
    with pytest.raises(RecoveryFailed, match="'stale'"):
        view.get("stale")
    assert view.get("good").value == 1
    assert view.get("unknown") is None
    assert view.select(ids=["good"]).count() == 1
    values.publish("stale", 3, 3)
    assert view.get("stale").value == 3


def test_a_late_failure_of_an_old_version_is_ignored():
    values, view = failed_view()
    values.publish("stale", 3, 3)
    values.fail("stale", 2)
    assert len(view) == 2


@pytest.mark.parametrize("fails_again", [False, True])
def test_a_failure_lasts_through_a_reload_and_ends_if_the_entity_is_gone(fails_again):
    values, view = failed_view()
    values.begin_reload()
    with pytest.raises(RecoveryFailed):
        view.get("stale")
    if fails_again:
        values.fail("stale", 1)
    values.end_reload()
    assert ("stale" in values.failures) == fails_again


async def test_a_subscriber_of_new_changes_raises_only_for_a_new_failure_of_its_entities():
    values, view = failed_view()
    everything = view.changes()
    only_good = view.changes(ids=["good"])
    tolerant = view.partial().changes()
    values.publish("good", 2, 2)
    for changes in (everything, only_good, tolerant):
        assert (await anext(changes)).id == "good"
    waiting = [asyncio.ensure_future(anext(changes)) for changes in (everything, only_good, tolerant)]
    await asyncio.sleep(0)
    values.fail("new", 1)
    with pytest.raises(RecoveryFailed, match="'new'"):
        await waiting[0]
    values.publish("good", 3, 3)
    assert (await waiting[1]).entry.value == 3
    assert (await waiting[2]).entry.value == 3


async def test_a_waiting_follower_raises_although_its_page_has_not_changed():
    values = LwwMap()
    pages = View(values).select().follow()
    await anext(pages)
    waiting = asyncio.ensure_future(anext(pages))
    await asyncio.sleep(0)
    values.fail("new", 1)
    with pytest.raises(RecoveryFailed):
        await waiting


def assert_lacks_seven(view):
    with pytest.raises(RecoveryFailed, match="'i7'"):
        view.get("i7")
    with pytest.raises(RecoveryFailed, match="'i7'"):
        len(view)
    assert view.get("i8").value == 1
    assert len(view.partial()) == len(IDS) - 1


@pytest.mark.thorough
@pytest.mark.verifies("P6")
async def test_a_new_release_raises_in_each_stage_of_its_deploy_and_the_old_one_reads_on(simulated_cluster):
    cluster = await stocked(simulated_cluster, 2)
    cluster.allow_errors("readmodel.stream_skipped")
    for name in ("node-1", "node-2"):
        assert len(cluster.node(name).system.view(Item.units)) == len(IDS)
        await stop(cluster, name)
        node = await start(cluster, name, ItemWithoutSeven)
        await settled(cluster)
        assert_lacks_seven(node.system.view(ItemWithoutSeven.units))
    assert_lacks_seven(cluster.node("node-1").system.view(ItemWithoutSeven.units))
