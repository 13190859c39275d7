"""The counts of removed run ids on each store, against a dictionary."""

import asyncio
from collections import Counter
from random import Random

import pytest

from actorkit.journal.reading import removed_ids
from actorkit.journal.reading.removed_ids import count_removals, removal_counts
from actorkit.journal.records import IdPage

pytestmark = pytest.mark.thorough


@pytest.fixture
async def store(journal):
    await journal.open(1)
    yield journal
    await journal.close()


async def test_concurrent_and_repeated_counts_agree_with_a_dictionary(store, monkeypatch):
    monkeypatch.setattr(removed_ids, "_PAGE_ENTRIES_MAX", 5)
    random, model = Random(1), Counter()
    streams = [f"w/{n}é" for n in range(200)]

    async def remove(some):
        earlier = {stream: random.choice([model[stream], None]) for stream in some}
        model.update(some)
        assert await count_removals(store, earlier) == {stream: model[stream] for stream in some}
        # After a crash, the next sweep counts the same runs again.
        await count_removals(store, {stream: count for stream, count in earlier.items() if count is not None})

    for _ in range(8):
        chosen = random.sample(streams, 60)
        await asyncio.gather(*(remove(chosen[n::3]) for n in range(3)))
        assert await removal_counts(store, streams) == [model[stream] for stream in streams]
    pages = await store.read_id_pages(range(0, 1 << 48, 1 << 38))
    assert len(pages) > 30
    assert max(len(page.entries) for page in pages) <= 50


async def test_a_write_from_an_outdated_page_changes_nothing(store):
    newer = [IdPage(0, 1, 0, b"a"), IdPage(10, 1, 0, b"b")]
    await store.write_id_pages([newer])
    await store.write_id_pages([[IdPage(0, 1, 0, b"c"), IdPage(5, 1, 0, b"d")]])
    assert await store.read_id_pages([10, 9, 0, 11]) == newer
