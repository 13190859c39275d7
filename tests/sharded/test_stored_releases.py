"""The stored state of a sharded actor is checked and migrated as a ``StateActor``'s is, also during a deploy."""

import asyncio

import pytest

from actorkit.errors import EventMismatch, PendingCallMismatch
from actorkit.testing import Release

pytestmark = pytest.mark.thorough

FIRST = """
from actorkit import ShardedActor, State, added, command, downcasts, upcasts

class Count(State):
    total: int = 0

class Meter(ShardedActor[Count]):
    @command
    async def add(self) -> tuple[int, int]:
        self.state.total += 1
        await self.save()
        self.stop()
        return self.state.total, getattr(self.state, "newer", -1)
"""
RENAMED = FIRST.replace("total", "value")
CASTERS = """
@upcasts(Meter, version=1)
def up(fields: dict) -> dict:
    return {"value": fields["total"]}

@downcasts(Meter, version=1)
def down(fields: dict) -> dict:
    return {"total": fields["value"]}
"""
REMINDING = f"""from datetime import timedelta{FIRST}
    @command
    def later(self) -> None:
        self.remind("again", self.add(), after=timedelta(seconds=60))
"""
WITH_ENUM = "from enum import IntEnum\nSize = IntEnum('Size', 'S L')\n" + REMINDING.replace(
    "add(self", "add(self, size: Size = Size.S"
)
PROGRAMS = {
    "enum": WITH_ENUM,
    "renumbered": WITH_ENUM.replace("S L", "L S"),
    "reminding": REMINDING,
    "other_command": REMINDING.replace("add(", "bump("),
    "other_method": REMINDING.replace("add(", "bump(").replace("@command", "@command(name='add')", 1),
    "first": FIRST,
    "added": FIRST.replace("= 0", "= 0\n    newer: int = added(default=0)").replace(
        "+= 1", "+= 1\n        self.state.newer += 1"
    ),
    "renamed": RENAMED,
    "other_class": FIRST.replace("Meter", "Gauge"),
    "kept_name": FIRST.replace("Meter", "Gauge").replace("[Count]", "[Count], name='Meter'"),
    "migrated": RENAMED.replace("[Count]", "[Count], version=2") + CASTERS,
}


@pytest.fixture(scope="module")
def releases(tmp_path_factory):
    found = {}
    for name, text in PROGRAMS.items():
        folder = tmp_path_factory.mktemp(name)
        (folder / "meters.py").write_text(text)
        found[name] = Release("meters", at=folder)
    return found


async def add_to_all(cluster, release):
    """With so many ids, some actors and their states are on different nodes."""
    await asyncio.sleep(3)
    return await cluster.on(
        "node-1", lambda system: asyncio.gather(*(system.get(release.Meter, str(id)).add() for id in range(24)))
    )


@pytest.mark.parametrize("name", ["added", "migrated"])
async def test_a_rollback_and_a_deploy_lose_nothing(simulated_cluster, releases, name):
    old = releases["first"]
    new = releases[name]
    cluster = await simulated_cluster(old, nodes=2)
    await add_to_all(cluster, old)
    await cluster.deploy(new, "node-1", "node-2")
    await add_to_all(cluster, new)
    await cluster.deploy(old, "node-2")
    mixed = await add_to_all(cluster, new)
    await cluster.deploy(new, "node-2")
    last = await add_to_all(cluster, new)
    assert {total for total, _ in last} == {4}
    if name == "added":
        assert [newer for _, newer in last] == [2 + (newer > 0) for _, newer in mixed]


async def test_a_changed_state_without_a_version_does_not_start(simulated_cluster, releases):
    cluster = await simulated_cluster(releases["first"], nodes=1)
    await add_to_all(cluster, releases["first"])
    with pytest.raises(EventMismatch, match=r"(?s)Meter\.state.*Meter\(ShardedActor.*upcasts\(Meter"):
        await cluster.deploy(releases["renamed"], "node-1")


async def test_the_advice_for_a_missing_class_keeps_its_states(simulated_cluster, releases):
    cluster = await simulated_cluster(releases["first"], nodes=1)
    await add_to_all(cluster, releases["first"])
    with pytest.raises(EventMismatch, match=r"ShardedActor\[...\], name='Meter'\).*forget JOURNAL Meter\.state"):
        await cluster.deploy(releases["other_class"], "node-1")
    await cluster.deploy(releases["kept_name"], "node-1")
    total, _ = await cluster.on("node-1", lambda system: system.get(releases["kept_name"].Gauge, "0").add())
    assert total == 2


async def test_a_command_with_pending_reminders_can_be_renamed_only_under_its_stored_name(simulated_cluster, releases):
    cluster = await simulated_cluster(releases["reminding"], nodes=1)
    await cluster.on("node-1", lambda system: system.get(releases["reminding"].Meter, "m").later())
    with pytest.raises(PendingCallMismatch, match=r"@command\(name='add'\)"):
        await cluster.deploy(releases["other_command"], "node-1")
    await cluster.deploy(releases["other_method"], "node-1")
    await asyncio.sleep(60)
    total, _ = await cluster.on("node-1", lambda system: system.get(releases["other_method"].Meter, "m").bump())
    assert total == 2


async def test_an_enum_of_a_command_can_be_renumbered_only_without_reminders(simulated_cluster, releases):
    async def replace_with(name):
        cluster.crash("node-1")
        await asyncio.sleep(20)
        await cluster.deploy(releases[name], "node-1")

    cluster = await simulated_cluster(releases["enum"], nodes=1)
    await add_to_all(cluster, releases["enum"])
    await replace_with("renumbered")
    await cluster.on("node-1", lambda system: system.get(releases["renumbered"].Meter, "m").later())
    await asyncio.sleep(1)
    with pytest.raises(EventMismatch, match="former meaning"):
        await replace_with("enum")
