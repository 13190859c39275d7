"""Members as users of a system read them, while nodes come and go."""

import pytest

from actorkit import ActorSystem
from actorkit.testing.simulation import NodeSettings, World
from tests.cluster.worlds import Tally, formed, run_until

pytestmark = pytest.mark.thorough


def test_a_node_tells_its_program_who_is_there_whenever_that_changes() -> None:
    world = World(1, NodeSettings(entities=[Tally]), nodes=3)
    read: list[dict[str, bool]] = []

    async def follow(system: ActorSystem) -> None:
        async for members in system.follow_members():
            assert members == system.members
            read.append({member.node.name: member.reachable for member in members})

    async def story(world: World) -> None:
        await formed(world)
        first, second, third = world.nodes
        assert first.system is not None
        reading = world.loop.start_in(first.process, follow(first.system), name="reader")
        await run_until(
            world, lambda: read[-1:] == [{"node-1": True, "node-2": True, "node-3": True}], "all", within_s=1.0
        )
        second.crash("by the test")
        await run_until(world, lambda: read[-1]["node-2"] is False, "unreachable", within_s=5.0)
        await run_until(world, lambda: "node-2" not in read[-1], "gone", within_s=5.0)
        third.leave()
        await run_until(world, lambda: [*read[-1]] == ["node-1"], "left", within_s=10.0)
        await first.system.stop()
        await run_until(world, reading.done, "the end", within_s=5.0)
        reading.result()

    world.run(story)


async def test_a_single_process_follows_itself() -> None:
    async with ActorSystem() as system:
        await system.served()
        members = await anext(system.follow_members())
        assert members == system.members
        assert len(members) == 1
