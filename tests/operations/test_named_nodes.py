"""A request reaches only the node that it is meant for.

One machine cannot bind a port twice. So node b only announces the address of node a, as it would from another machine.
"""

import asyncio
import time
from urllib.parse import quote

import pytest
from click.testing import CliRunner

from actorkit._node.admin.cluster import ClusterActivity, drain_node
from actorkit._node.console.rendering import url
from actorkit.cli.main import main
from actorkit.errors import ConfigurationError
from actorkit.operations import members_of, port
from actorkit.operations.activity import SAMPLE_S, ActivityRecorder, Sample
from tests.node.console.visitor import Visitor
from tests.operations.notes import ask, node
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


@pytest.fixture
def drains(monkeypatch):
    """The names of the nodes that have accepted a drain. They do not end this process."""
    names = []

    def end_process(leave, _):
        names.append(leave.__self__.node.name)
        return asyncio.sleep(0)

    monkeypatch.setattr(port, "end_process", end_process)
    return names


async def member(system, name):
    async def find():
        return next((each for each in members_of(system.members).members if each.name == name), None)

    return await until(find)


async def test_another_node_at_the_address_is_neither_drained_nor_measured(tmp_path, drains):
    async with node(tmp_path, name="a") as a, node(tmp_path, name="b", operations="", labels={"operations": a.address}):
        store, b = a.system.store, await member(a.system, "b")
        with pytest.raises(ConfigurationError, match=r"node b\b.*node a\b.*SIGTERM"):
            await drain_node(store, b)
        activity = ClusterActivity(store)
        await activity.refresh([b])
        assert activity.nodes[b.incarnation].newest is None
        assert activity.nodes[b.incarnation].problem
        assert (await ask(a.address, "/nodes/b/cluster/drain", a.bearer, "POST")).status == 421
        assert drains == []
        assert (await ask(a.address, "/cluster/drain", a.bearer, "POST")).status == 200
        assert drains == ["a"]


async def test_a_restarted_node_is_not_taken_for_the_one_before(tmp_path, drains):
    async with node(tmp_path, name="a") as first:
        before = await member(first.system, "a")
    async with node(tmp_path, name="a") as second:
        stale = type(before)(before.name, before.incarnation, "", "", second.address, "up")
        with pytest.raises(ConfigurationError, match=second.system.node.incarnation):
            await drain_node(second.system.store, stale)
        assert drains == []
        assert (await ask(second.address, "/cluster/drain", second.bearer, "POST")).status == 200
        assert drains == ["a"]


async def join_again(system):
    """Return the node's new member."""
    before = await member(system, system.node.name)
    system.clustering.cluster._rejoin("a test")
    system.clustering.cluster.look()
    await until(lambda: all(each.node.incarnation != before.incarnation for each in system.members))
    return await member(system, before.name)


async def test_a_node_that_has_joined_again_is_measured_and_drained(tmp_path, drains):
    async with node(tmp_path, name="a") as a:
        after = await join_again(a.system)
        activity = ClusterActivity(a.system.store)
        await activity.refresh([after])
        assert not activity.nodes[after.incarnation].problem
        await drain_node(a.system.store, after)
        assert drains == ["a"]


async def test_the_samples_of_a_node_that_has_joined_again_count_once(tmp_path, monkeypatch):
    slot = int(time.time() // SAMPLE_S)
    samples = [Sample(slot - 1, 5.0, commands=50)]
    monkeypatch.setattr(ActivityRecorder, "after", lambda _, after: [each for each in samples if each.slot > after])
    async with node(tmp_path, name="a") as a:
        activity = ClusterActivity(a.system.store)
        await activity.refresh([await member(a.system, "a")])
        after = await join_again(a.system)
        samples.append(Sample(slot, 5.0, commands=100))
        await activity.refresh([after])
        assert [point.commands_per_s for point in activity.points()] == [10, 20]


async def test_the_console_of_a_node_that_has_joined_again_knows_that_it_drains_itself(tmp_path, drains):
    async with node(tmp_path, name="a") as a:
        before = await member(a.system, "a")
        visitor = await Visitor(a.system).sign_in(url("/cluster/drain", node=before.incarnation))
        after = await join_again(a.system)
        answer = await visitor.post("/cluster/drain", {"node": after.incarnation})
        assert answer.status == 200
        assert "a is leaving" in answer.text
        assert drains == ["a"]


async def test_a_node_of_another_journal_is_not_drained(tmp_path, drains):
    (tmp_path / "other").mkdir()
    async with (
        node(tmp_path / "other", name="a") as other,
        node(tmp_path, name="a", operations="", labels={"operations": other.address}) as own,
    ):
        with pytest.raises(ConfigurationError, match="journal's token"):
            await drain_node(own.system.store, await member(own.system, "a"))
    assert drains == []


async def test_any_name_can_be_given_in_the_path(tmp_path, drains):
    name = "eu/west {1}%\n"
    async with node(tmp_path, name=name) as it:
        answer = await ask(it.address, f"/nodes/{quote(name, '')}/cluster/drain", it.bearer, "POST")
    assert (answer.json, drains) == ({"status": "leaving"}, [name])


@pytest.mark.slow
@pytest.mark.heavy
async def test_the_commands_tell_nodes_apart(tmp_path, drains):
    def actorkit(*arguments):
        arguments = [*arguments, "--journal", f"sqlite:///{tmp_path}/notes.db"]
        return asyncio.to_thread(CliRunner().invoke, main, arguments, env={"COLUMNS": "250"})

    async with (
        node(tmp_path, name="a") as a,
        node(tmp_path, name="b", operations="", labels={"operations": a.address}),
        node(tmp_path, name="a", owns=False) as twin,
    ):
        await member(a.system, "b")
        (row,) = (line for line in (await actorkit("top", "--once", "--every-s", "0.5")).stdout.split("│ b ")[1:])
        assert "another process answers" in row
        assert twin.system.node.incarnation in (await actorkit("drain", "a")).stderr
        assert drains == []
        assert (await actorkit("drain", twin.system.node.incarnation, "--no-wait")).exit_code == 0
        assert drains == ["a"]
