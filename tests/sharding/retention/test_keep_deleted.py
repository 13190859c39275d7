"""A node enforces ``keep_deleted`` from its first start, or says why it cannot."""

import math

import pytest
from structlog.testing import capture_logs

from actorkit import ActorSystem, PersistentActor, command
from actorkit._node.config import SystemSettings
from actorkit.persistence.settings import PersistenceSettings
from tests.sharding.retention.drafts import Draft, Drafted, Lines, later
from tests.sharding.retention.kit import MovableClock
from tests.support.waiting import until

pytestmark = pytest.mark.asyncio


class Scrap(PersistentActor[Lines, Drafted], name="cleanup.scrap", keep_deleted=Draft.__keep__):
    @command
    def note_and_close(self) -> None:
        self.emit(Drafted("private"))
        self.delete()


async def types_in(system):
    return [each.type for each in await system.store.read_log(0, after=0, limit=9)]


async def test_a_type_with_a_view_is_swept_without_a_restart(tmp_path):
    clock = MovableClock()
    async with ActorSystem(f"sqlite:///{tmp_path}/j.db", shards=1, clock=clock) as system:
        await system.get(Draft, "a").note("private")
        await system.get(Draft, "a").close()
        await later(system, clock, days=8)
        assert await types_in(system) == ["actorkit.Deleted"]


@pytest.mark.thorough
async def test_a_node_sweeps_a_type_that_only_the_previous_owner_has_used(tmp_path):
    clock = MovableClock()
    url = f"sqlite:///{tmp_path}/j.db"
    async with ActorSystem(url, shards=1, clock=clock) as one, ActorSystem(url, clock=clock) as other:
        await one.served()
        await other.served()
        await until(lambda: one.region.served_shards or other.region.served_shards)
        heir, owner = sorted([one, other], key=lambda each: len(each.region.served_shards))
        await owner.get(Scrap, "a").note_and_close()
        await owner.stop()
        await until(lambda: heir.region.served_shards)
        await later(heir, clock, days=8)
        assert await types_in(heir) == ["actorkit.Deleted"]


@pytest.mark.parametrize(("days", "is_reported"), [(7, False), (8, True), (math.inf, True)])
async def test_keys_that_outlast_the_period_are_reported(days, is_reported):
    settings = SystemSettings(persistence=PersistenceSettings(keys_window_s=days * 86_400))
    with capture_logs() as logs:
        async with ActorSystem("memory://", shards=1, settings=settings):
            pass
    types = [each["type"] for each in logs if each["event"] == "retention.delayed_by_keys"]
    assert types.count("cleanup.draft") == is_reported
