"""A state that is not plain data has no snapshot, so its recovery reads the archive."""

import pytest

from actorkit import ActorSystem, SystemSettings
from actorkit.persistence.settings import PersistenceSettings
from tests.archive.kit import SHARDS, LastYear, archive
from tests.persistence.catalogue import NOT_PLAIN, drawn_module, portrait

pytestmark = pytest.mark.thorough


async def test_it_is_replayed_from_its_last_deletion(url, cold, small_segments, tmp_path, monkeypatch):
    module = drawn_module(list(NOT_PLAIN), tmp_path, monkeypatch)
    settings = SystemSettings(persistence=PersistenceSettings(snapshot_every_events=2))
    async with ActorSystem(url, shards=SHARDS, clock=LastYear(), settings=settings) as system:
        for n in range(12):
            await system.get(module.Holder, "a").change(n, deletes=n == 3)
    assert (await archive(url, cold)).records
    replay = module.Drawn()
    for n in range(3, 12):
        replay.changed(module.Changed(n))
    async with ActorSystem(url, settings=settings) as system:
        await system.get(module.Holder, "a").look()
    assert portrait(module.LIVE, {}) == portrait(replay, {})
