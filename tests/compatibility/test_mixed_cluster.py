"""Nodes of a release and of the working tree in one cluster, through a rolling upgrade and a rollback under load."""

import os

import pytest

from tests.compatibility.history import PREVIOUS_RELEASE, unpack_release
from tests.processes.nodes import processes
from tests.processes.rolling_upgrades import Cluster, everything_was_done_once

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(os.name != "posix", reason="platform: ends nodes by SIGTERM"),
    pytest.mark.timeout(300),
]


@pytest.mark.long_cases("*-sqlite")
@pytest.mark.parametrize("engine", ["sqlite", "postgres"])
@pytest.mark.parametrize("version", [PREVIOUS_RELEASE])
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
