"""The journal feature ``convoys``, and the row that lets a new journal use it at once, beside real releases."""

import os
from unittest.mock import AsyncMock

import pytest

from actorkit import ActorSystem
from actorkit.errors import ConfigurationError
from actorkit.journal.memory import MemoryJournal
from actorkit.journal.parts import parts_of
from actorkit.journal.urls import journal_from_url
from actorkit.testing.contract.kit import OWNER, some_append, take_shards
from actorkit.testing.contract.promises import B, pending, promising
from actorkit.testing.faulty_journal import FaultyJournal
from tests.compatibility.history import unpack_release, with_previous
from tests.compatibility.old_programs import OLD_NODE, old, opened
from tests.partitions.life_cycle import in_new_database, others, succeeds
from tests.support.partitions import create_journal, schema_urls

pytestmark = pytest.mark.thorough

SHARDS = 4
OLD_CREATOR = f"""
import asyncio, sys
from actorkit.journal.urls import journal_from_url

async def main():
    store = journal_from_url(sys.argv[1])
    await store.open({SHARDS})
    await store.close()

asyncio.run(main())
"""


async def create(url, released=None):
    """Create a journal with the working tree, or with an unpacked release."""
    if released is None:
        store = journal_from_url(url)
        await store.open(SHARDS)
        await store.close()
        return
    async with old(released, OLD_CREATOR, url) as creator:
        assert await creator.wait() == 0, creator.said


async def test_a_wrapper_passes_on_whether_the_journal_is_new():
    store = MemoryJournal()
    assert await parts_of(store).convoys_by_default()
    assert await parts_of(FaultyJournal(store)).convoys_by_default()
    store.convoys_by_default = AsyncMock(return_value=False)
    assert not await parts_of(store).convoys_by_default()
    assert not await parts_of(FaultyJournal(store)).convoys_by_default()


async def test_a_custom_store_without_the_method_is_not_new():
    class Custom:
        keeps_promises = True

    for store in (object(), Custom(), FaultyJournal(Custom())):
        assert not await parts_of(store).convoys_by_default()


@pytest.mark.slow
@pytest.mark.short_lease
@pytest.mark.parametrize("release", with_previous("0.7.0"))
async def test_convoys_wait_for_a_node_of_a_release_and_then_lock_it_out(tmp_path, url, release):
    released = unpack_release(release, tmp_path / release)
    await create(url)
    async with old(released, OLD_NODE, url) as node, opened(url) as store:
        assert node.ready, node.said
        assert await parts_of(store).convoys_by_default()
        with pytest.raises(ConfigurationError, match=r"convoys.*older release"):
            await store.use_feature("convoys")
        assert await store.features() == set()
        node.stdin.close()
        assert await node.wait() == 0
    async with ActorSystem(url) as system:
        await system.served()
        (member,) = await parts_of(system.store).members.list_members()
        assert b"actorkit.supports.convoys;" in member.record
        await system.store.use_feature("convoys")
    async with old(released, OLD_NODE, url) as node:
        assert not node.ready
        assert b"uses convoys" in node.said


@pytest.mark.slow
@pytest.mark.parametrize("is_new", [True, False], ids=["new", "upgraded"])
async def test_copies_and_backups_keep_the_mark_and_whether_the_journal_is_new(
    tmp_path, url, postgres, is_new, monkeypatch
):
    monkeypatch.setenv("PATH", str(postgres.programs), prepend=os.pathsep)

    async def check(url):
        async with opened(url) as store:
            assert await parts_of(store).convoys_by_default() == is_new
            assert "convoys" in await store.features()
            assert await pending(store) == [(B.stream, B.body)]

    await create(url, None if is_new else unpack_release("0.8.0", tmp_path / "0.8.0"))
    async with opened(url) as store:
        await store.use_feature("transactions")
        await store.use_feature("convoys")
        await take_shards(store, range(SHARDS))
        await store.append([promising(some_append(0), B)])
        await store.depart(OWNER)
    await check(url)

    await succeeds("backup", url, tmp_path / "backup")
    restored = f"sqlite:///{tmp_path}/restored.db" if url.startswith("sqlite") else in_new_database(postgres, [url])[0]
    await succeeds("restore", restored, tmp_path / "backup")
    await check(restored)

    partitions = schema_urls(postgres, 2)
    await succeeds("copy", restored, create_journal(partitions, shards=SHARDS))
    await check(partitions[0])

    await succeeds("backup", partitions[0], tmp_path / "partitions")
    clone = in_new_database(postgres, partitions)
    await succeeds("restore", clone[0], tmp_path / "partitions", *others(clone))
    await check(clone[0])

    for copy in (f"sqlite:///{tmp_path}/copy.db", *schema_urls(postgres, 1)):
        await succeeds("copy", clone[0], copy)
        await check(copy)
