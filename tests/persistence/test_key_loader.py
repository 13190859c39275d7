"""How many reads and turns of the loop a restarted node needs for the key filters of many entities."""

import asyncio
from random import Random
from types import SimpleNamespace

import pytest

from actorkit.errors import JournalUnavailable
from actorkit.journal.archive.segments import fingerprint
from actorkit.journal.records import KeyPage
from actorkit.persistence.handling.key_filter import FINGERPRINT_BYTES, KeyFilter
from actorkit.persistence.handling.key_reads import KeyLoader
from actorkit.persistence.settings import PersistenceSettings

pytestmark = pytest.mark.thorough

FIRST_READ_KEYS = 8_192


class Pages:
    """The keys of each stream. The oldest one is the stream's name, and the others are random."""

    def __init__(self, counts, *, key_s=0.0, failing_read=0):
        random = Random(1)
        self.stored = {
            f"s{number}": fingerprint(f"s{number}") + random.randbytes(FINGERPRINT_BYTES * (count - 1))
            for number, count in enumerate(counts)
        }
        self.key_s = key_s
        self.failing_read = failing_read
        self.reads = []
        """The number of keys that each read has asked for."""

    async def read_fingerprints(self, cursors, *, limit):
        self.reads.append(len(cursors) * limit)
        if len(self.reads) == self.failing_read:
            raise JournalUnavailable("no answer in time")
        await asyncio.sleep(self.key_s * self.reads[-1])
        return [self._page(cursor, limit) for cursor in cursors]

    def _page(self, cursor, limit):
        left = self.stored[cursor.stream][: cursor.row]
        start = len(left) - FINGERPRINT_BYTES * limit
        if start <= 0:
            return KeyPage(left, None)
        return KeyPage(left[start:], cursor._replace(time_us=1, row=start))


def new_memory():
    return SimpleNamespace(keys_bytes=0, keys_max_bytes=1 << 30)


async def load_all(pages, memory):
    """Returns the filter of each stream, after a load for a busy entity."""
    filters = {stream: KeyFilter(PersistenceSettings(), memory) for stream in pages.stored}
    async with asyncio.TaskGroup() as tasks:
        loader = KeyLoader(pages, lambda work, name: tasks.create_task(work))
        for stream, key_filter in filters.items():
            key_filter.count_look_ups(100, stream, 0, ())
            loader.load(key_filter, key_filter.cursor)
    return filters


async def test_a_million_keys_of_a_thousand_entities_need_few_reads_and_no_long_turn():
    pages = Pages([1_000] * 1_000)
    memory = new_memory()
    loading = asyncio.create_task(load_all(pages, memory))
    added_bytes = []
    while not loading.done():
        await asyncio.sleep(0)
        added_bytes.append(memory.keys_bytes - sum(added_bytes))
    assert all(each.since_us == 0 for each in loading.result().values())
    assert len(pages.reads) <= 35
    assert max(pages.reads) <= 32_768
    assert len(added_bytes) <= 200
    # One slice of fingerprints, and as much again for new buckets.
    assert max(added_bytes) <= 2 * FINGERPRINT_BYTES * FIRST_READ_KEYS


@pytest.mark.parametrize(
    ("counts", "key_s", "share"),
    [([20_000], 1e-6, 0.5), ([500] * 100, 1e-6, 0.2), ([500] * 100, 1e-3, 0.5)],
    ids=["one entity", "many entities", "a slow database"],
)
async def test_loads_take_a_bounded_share_of_one_connection(counts, key_s, share):
    pages = Pages(counts, key_s=key_s)
    loop = asyncio.get_running_loop()
    begun_s = loop.time()
    await load_all(pages, new_memory())
    assert key_s * sum(pages.reads) / (loop.time() - begun_s) == pytest.approx(share, rel=0.01)


async def test_reads_from_a_slow_disk_stay_small():
    pages = Pages([1_000] * 64, key_s=0.0002)
    await load_all(pages, new_memory())
    assert max(pages.reads) == FIRST_READ_KEYS


async def test_reads_begin_small_again_after_a_failure():
    pages = Pages([100] * 768, failing_read=2)
    await load_all(pages, new_memory())
    assert pages.reads[:3] == [FIRST_READ_KEYS, 2 * FIRST_READ_KEYS, FIRST_READ_KEYS]


@pytest.mark.verifies("P3")
@pytest.mark.parametrize("seed", range(3))
async def test_filters_of_any_sizes_are_loaded_to_their_oldest_keys(seed):
    random = Random(seed)
    pages = Pages([int(20_000 ** random.random()) for _ in range(70)])
    for stream, key_filter in (await load_all(pages, new_memory())).items():
        assert key_filter.since_us == 0
        assert key_filter.size_bytes >= len(pages.stored[stream])
        assert not key_filter.lacks(stream)
