"""View checkpoints on a simulated cluster: crashes, other code, settings, deletion, and the cost of writing."""

import asyncio
from unittest.mock import patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from actorkit._base.ids import shard_of
from actorkit.errors import JournalUnavailable
from actorkit.readmodel.reading.lww_map import LwwMap
from actorkit.readmodel.recovery import checkpoint_rows, checkpoint_writer
from actorkit.readmodel.recovery.checkpoint_rows import CheckpointRows
from actorkit.testing import SimulatedClusters
from tests.partitions.lost_writes import lose_writes
from tests.readmodel.rooms import (
    IDS,
    KEEP,
    Room,
    RoomInTenths,
    RoomWithoutTwo,
    RoomWithoutView,
    RoomWithSetting,
    book,
    booked,
    counting_replays,
    stored_streams,
)
from tests.readmodel.shop import every, on, running, settled, start, stop

pytestmark = pytest.mark.thorough
ROUND_S = 5
"""Within this virtual time, a change reaches the positions and then the checkpoints."""
ALL = dict.fromkeys(IDS, 1)


@pytest.fixture(autouse=True, scope="module")
def small_and_often():
    with (
        patch.object(checkpoint_rows, "RECORDS_MIN", 1),
        patch.object(checkpoint_rows, "_SLICE_BYTES", 200),
        patch.object(checkpoint_writer, "_INTERVAL_S", 2),
    ):
        yield


async def hotel(simulated_cluster, nodes=1, partitions=1):
    cluster = await simulated_cluster(Room, nodes=nodes, shards=4, partitions=partitions)
    await settled(cluster)
    await run(cluster, lambda system: book(system, IDS))
    await asyncio.sleep(ROUND_S)
    return cluster


async def run(cluster, work):
    return await cluster.on("node-1", work)


async def kill_and_start(cluster, program=Room):
    """Return the number of entities that the cold start has replayed."""
    names = [node.name for node in running(cluster)]
    for name in names:
        cluster.crash(name)
    with counting_replays() as replays:
        for name in names:
            await start(cluster, name, program)
        await settled(cluster)
    return replays.call_count


def counting_writes():
    return patch.object(CheckpointRows, "save", autospec=True, side_effect=CheckpointRows.save)


async def test_after_a_crash_only_changed_entities_are_replayed_and_no_old_value_is_shown(simulated_cluster):
    cluster = await hotel(simulated_cluster, nodes=2)
    await run(cluster, lambda system: book(system, ["r1", "new"]))
    await cluster.get(Room, "r2").close()

    with patch.object(LwwMap, "put", autospec=True, side_effect=LwwMap.put) as put:
        assert await kill_and_start(cluster) == 3

    expected = ALL | {"r1": 2, "new": 1}
    del expected["r2"]
    assert [booked(node.system) for node in running(cluster)] == [expected, expected]
    assert {call.args[3] for call in put.call_args_list if call.args[1] in ("r1", "r2")} == {2, None}


async def test_only_enough_change_causes_a_write(simulated_cluster):
    cluster = await hotel(simulated_cluster, nodes=2)
    with counting_writes() as writes:
        await cluster.get(Room, "r1").book(1)
        await stop(cluster, "node-2")
        await asyncio.sleep(2 * ROUND_S)
        assert writes.call_count == 0

        await run(cluster, lambda system: book(system, ["r1"], 20))
        await asyncio.sleep(2 * ROUND_S)
        assert [call.args[1] for call in writes.call_args_list] == [shard_of("room/r1", 4)]


async def test_nodes_that_stop_together_store_their_last_changes(simulated_cluster, monkeypatch):
    monkeypatch.setattr(checkpoint_writer, "_INTERVAL_S", 1_000)
    cluster = await hotel(simulated_cluster, nodes=3)
    await asyncio.gather(*(stop(cluster, node.name) for node in running(cluster)))
    await start(cluster, "node-1")
    assert await run(cluster, stored_streams) == {f"room/{id}" for id in IDS}


@pytest.mark.parametrize("partition", [0, 1])
async def test_a_fail_over_voids_the_checkpoints_and_new_ones_follow(simulated_cluster, partition):
    cluster = await hotel(simulated_cluster, partitions=2)
    cluster.allow_errors("partition.unavailable")
    server = cluster.world.stores[partition]
    kept = server.disk.length
    await run(cluster, lambda system: book(system, IDS))
    await asyncio.sleep(ROUND_S)
    lose_writes(server, kept)
    expected = dict.fromkeys(IDS, 2) | {id: 1 for id in IDS if shard_of(f"room/{id}", 4) % 2 == partition}
    await every(lambda: booked(cluster.node("node-1").system) == expected)

    await asyncio.sleep(2 * ROUND_S)
    assert await kill_and_start(cluster) == 0
    assert await run(cluster, booked) == expected


async def test_a_small_change_is_written_once_the_checkpoint_is_old(simulated_cluster, monkeypatch):
    cluster = await hotel(simulated_cluster)
    monkeypatch.setattr(checkpoint_writer, "_AGE_MAX_US", 1)
    with counting_writes() as writes:
        await cluster.get(Room, "r1").close()
        await asyncio.sleep(2 * ROUND_S)
    assert writes.call_count == 1
    assert "room/r1" not in await run(cluster, stored_streams)


async def test_other_code_replays_everything_and_replaces_the_checkpoints(simulated_cluster):
    cluster = await hotel(simulated_cluster)
    assert await kill_and_start(cluster, RoomInTenths) == len(IDS)
    await asyncio.sleep(ROUND_S)
    assert await kill_and_start(cluster, RoomInTenths) == 0
    assert await run(cluster, lambda system: booked(system, RoomInTenths)) == dict.fromkeys(IDS, 10)


@pytest.mark.parametrize("before", ["0", "-1"])
async def test_a_view_that_reads_the_environment_is_not_stored_and_follows_it(simulated_cluster, monkeypatch, before):
    monkeypatch.setenv("EXTRA_r77", before)
    cluster = await hotel(simulated_cluster)
    await kill_and_start(cluster, RoomWithSetting)
    await asyncio.sleep(ROUND_S)
    assert await run(cluster, stored_streams) == set()

    monkeypatch.setenv("EXTRA_r77", "5")
    await kill_and_start(cluster, RoomWithSetting)
    assert await run(cluster, lambda system: booked(system, RoomWithSetting)) == ALL | {"r77": 6}


async def test_a_start_follows_a_class_attribute_that_was_set_after_the_identity(simulated_cluster, monkeypatch):
    cluster = await hotel(simulated_cluster)
    monkeypatch.setattr(Room, "extra", 5)
    await kill_and_start(cluster)
    assert await run(cluster, booked) == dict.fromkeys(IDS, 6)


async def test_values_of_a_temporary_setting_do_not_outlive_a_restart(simulated_cluster):
    cluster = await hotel(simulated_cluster)
    with patch.object(Room, "extra", 5):
        await run(cluster, lambda system: book(system, IDS))
        await asyncio.sleep(ROUND_S)
    await asyncio.sleep(ROUND_S)
    await kill_and_start(cluster)
    assert await run(cluster, booked) == dict.fromkeys(IDS, 2)


async def test_a_setting_that_changes_back_between_two_rounds_does_not_outlive_a_restart(simulated_cluster):
    cluster = await hotel(simulated_cluster)
    with patch.object(Room, "extra", 5):
        await run(cluster, lambda system: book(system, IDS))
    await asyncio.sleep(2 * ROUND_S)
    await kill_and_start(cluster)
    assert await run(cluster, booked) == dict.fromkeys(IDS, 2)


async def test_a_value_that_could_not_be_computed_is_tried_again(simulated_cluster):
    cluster = await hotel(simulated_cluster)
    cluster.allow_errors("stream_skipped")
    await cluster.get(Room, "r1").book(1)
    await kill_and_start(cluster, RoomWithoutTwo)
    await asyncio.sleep(ROUND_S)
    assert await kill_and_start(cluster, RoomWithoutTwo) == 1
    assert "room/r1" in await run(cluster, lambda system: system.view(RoomWithoutTwo.booked).incomplete)


@pytest.mark.parametrize(("program", "factor"), [(Room, 1), (RoomInTenths, 10)])
async def test_two_releases_leave_each_others_rows_alone_and_load_only_their_own(simulated_cluster, program, factor):
    cluster = await hotel(simulated_cluster, nodes=2)
    await stop(cluster, "node-2")
    await start(cluster, "node-2", RoomInTenths)
    await settled(cluster)
    await run(cluster, lambda system: book(system, IDS, 2))
    await asyncio.sleep(4 * ROUND_S)
    with counting_writes() as writes:
        await asyncio.sleep(2 * ROUND_S)
    assert writes.call_count == 0

    assert 0 < await kill_and_start(cluster, program) < len(IDS)
    assert await run(cluster, lambda system: booked(system, program)) == dict.fromkeys(IDS, 3 * factor)


async def test_deletions_by_a_release_without_checkpoints_are_not_undone(simulated_cluster):
    cluster = await hotel(simulated_cluster)
    with patch.object(CheckpointRows, "save"):
        await cluster.get(Room, "r1").close()
        await cluster.get(Room, "r2").close()
        await asyncio.sleep(1.2 * KEEP.total_seconds())
        await cluster.get(Room, "r2").book(3)
    assert "room/r1" in await run(cluster, stored_streams)

    assert await kill_and_start(cluster) == 2
    expected = ALL | {"r2": 3}
    del expected["r1"]
    assert await run(cluster, booked) == expected


@pytest.mark.parametrize("program", [Room, RoomWithoutView])
async def test_retention_erases_a_deleted_entity_and_a_late_write_does_not_bring_it_back(simulated_cluster, program):
    with counting_writes() as writes:
        cluster = await hotel(simulated_cluster)
    await kill_and_start(cluster, program)
    await run(cluster, lambda system: system.get(program, "r1").close())
    assert "room/r1" in await run(cluster, stored_streams)

    await asyncio.sleep(1.2 * KEEP.total_seconds())
    node = cluster.node("node-1")
    for call in writes.call_args_list:
        await on(node, node.system.read_model._checkpoints._rows.save(*call.args[1:]))
    assert "room/r1" not in await run(cluster, stored_streams)

    await kill_and_start(cluster)
    assert set(await run(cluster, booked)) == set(IDS) - {"r1"}


@pytest.mark.parametrize("method", ["load", "save"])
@pytest.mark.parametrize("error", [JournalUnavailable("the disk is full"), KeyError("a store's own error")])
async def test_an_error_of_the_store_fails_nothing_and_is_retried(simulated_cluster, method, error):
    with patch.object(CheckpointRows, method, side_effect=error):
        cluster = await hotel(simulated_cluster)
        assert await kill_and_start(cluster) == len(IDS)
        await asyncio.sleep(ROUND_S)
    await asyncio.sleep(ROUND_S)
    assert await kill_and_start(cluster) == 0
    assert await run(cluster, booked) == ALL


async def test_a_stop_during_a_fill_stores_nothing(simulated_cluster):
    cluster = await hotel(simulated_cluster)
    await stop(cluster, "node-1")

    async def hang(*args):
        await asyncio.Event().wait()

    with counting_writes() as writes, patch.object(CheckpointRows, "distrusted", hang):
        await start(cluster, "node-1")
        await run(cluster, lambda system: book(system, ["r1"], 50))
        await asyncio.sleep(ROUND_S)
        await stop(cluster, "node-1")
    assert writes.call_count == 0


STEPS = st.tuples(st.sampled_from(["book", "close", "wait", "kill", "stop", "deploy"]), st.sampled_from(IDS[:3]))


@settings(max_examples=8, deadline=None)
@given(st.lists(STEPS, min_size=6, max_size=12))
def test_views_equal_a_model_through_any_restarts(steps):
    async def play():
        cluster = await hotel(clusters)
        model = dict(ALL)
        program = Room
        for step, id in [*steps, ("kill", "")]:
            if step == "book":
                await run(cluster, lambda system, room=id, program=program: book(system, [room], 9, program))
                model[id] = model.get(id, 0) + 9
            elif step == "close":
                await run(cluster, lambda system, room=id, program=program: system.get(program, room).close())
                model.pop(id, None)
            elif step == "wait":
                await asyncio.sleep(ROUND_S)
            elif step == "stop":
                await stop(cluster, "node-1")
                await start(cluster, "node-1")
                await settled(cluster)
            else:
                if step == "deploy":
                    program = {Room: RoomInTenths, RoomInTenths: Room}[program]
                await kill_and_start(cluster, program)
            system = cluster.node("node-1").system
            factor = {Room: 1, RoomInTenths: 10}[program]
            assert booked(system, program) == {id: factor * nights for id, nights in model.items()}
            assert system.view(program.booked).incomplete is None

    clusters = SimulatedClusters(1)
    clusters.run(play())
