"""Each recipe of the guide works twice for one id, and after a deletion."""

import asyncio
import re

import pytest

from actorkit._node.admin.entities import find_entities
from actorkit.testing import Release
from tests.docs.pages import text_of

pytestmark = pytest.mark.thorough


@pytest.fixture
def release(tmp_path):
    blocks = re.findall(r"(?s)```python\n# (?:rooms|meetings)\.py\n(.*?)```", text_of("how-to/sharded-actors.md"))
    (tmp_path / "recipes.py").write_text("\n".join(blocks))
    return Release("recipes", at=tmp_path)


async def test_the_recipes_can_be_repeated(simulated_cluster, release):
    async def use(system):
        room = system.get(release.Room, "lobby")
        meeting = system.get(release.Meeting, "lobby")
        for _ in range(2):
            for visits in (1, 2):
                await room.rename(str(visits))
                await room.visit()
                await meeting.open(5)
                await meeting.open(20)
                await asyncio.sleep(11)
                assert await meeting.is_open()
                await asyncio.sleep(11)
                assert not await meeting.is_open()
                assert await room.read() == release.Settings(name=str(visits), visits=visits)
            await room.close()
            await asyncio.sleep(11)
            for name in ("Room.state", "Meeting.state"):
                assert not await find_entities(system.store, name, limit=1)

    cluster = await simulated_cluster(release, nodes=1)
    await cluster.on("node-1", use)
