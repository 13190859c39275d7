"""Nodes of a release and of the working tree in one cluster, through a rolling upgrade and a rollback under load."""

import os
from functools import partial

import pytest

from actorkit.sharding.placement import place
from tests.compatibility.history import CLUSTER_RELEASES, unpack_release, with_previous
from tests.processes.nodes import processes
from tests.processes.rolling_upgrades import Cluster, everything_was_done_once
from tests.support.partitions import journal_in_schemas
from tests.support.waiting import until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(os.name != "posix", reason="platform: ends nodes by SIGTERM"),
    pytest.mark.timeout(300),
]


@pytest.mark.cpu_max_s(50)
@pytest.mark.long_cases("*-sqlite", "0.[1-3].*")
@pytest.mark.parametrize("engine", ["sqlite", "postgres"])
@pytest.mark.parametrize("version", with_previous(*CLUSTER_RELEASES))
async def test_no_call_fails_while_a_release_and_the_working_tree_share_a_cluster(tmp_path, version, engine, request):
    released = unpack_release(version, tmp_path / version)
    async with processes(tmp_path, ["n1", "n2"], program=["tests.processes.purses"]) as nodes:
        if engine == "postgres":
            server = request.getfixturevalue("postgres")
            nodes.journal = f"{server.url}&schema={server.new_schema()}"
        cluster = Cluster(nodes)
        nodes[0].release = nodes[1].release = released
        await cluster.start()
        async with cluster.callers.at_work():
            for node, release in [(nodes[0], None), (nodes[1], None), (nodes[0], released)]:
                node.release = release
                await cluster.replace(1, node)
        assert cluster.callers.failures == []
        await everything_was_done_once(nodes, cluster.callers, versions={1})


@pytest.mark.old_release
async def test_shards_are_placed_by_partition_only_while_no_node_of_0_3_0_owns_any(tmp_path, postgres):
    released, shards, partitions = unpack_release("0.3.0", tmp_path / "0.3.0"), 32, 8
    names, journal = ["n1", "n2"], journal_in_schemas(postgres, partitions, shards=shards)
    plain, grouped = place(shards, names), place(shards, names, partitions)
    assert plain != grouped
    async with processes(tmp_path, names, journal=journal, shards=shards, program=["tests.processes.purses"]) as nodes:

        async def are_owners(expected):
            answer = await nodes.get(nodes[1], "/cluster/shards")
            return answer and [str(each["owner"]).partition("#")[0] for each in answer["shards"]] == expected

        cluster = Cluster(nodes)
        nodes[0].release = released
        await cluster.start()
        async with cluster.callers.at_work():
            await until(partial(are_owners, plain), "both releases use the old placement")
            for release, expected in [(None, grouped), (released, plain)]:
                nodes[0].release = release
                await cluster.replace(1, nodes[0])
                await until(partial(are_owners, expected), "every shard has the expected owner")
                await cluster.callers.progress()
        assert cluster.callers.failures == []
        await everything_was_done_once(nodes, cluster.callers, versions={1})
