"""A new key needs no read: the key filter, its load, its bounds, and every way by which it could miss a key."""

import asyncio
from types import SimpleNamespace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from actorkit import Overloaded
from actorkit.errors import HandlerFailed, JournalUnavailable
from actorkit.journal.archive.segments import fingerprint
from actorkit.journal.memory import MemoryJournal
from actorkit.journal.records import StreamStart
from actorkit.persistence.handling.key_filter import LOAD_AFTER_LOOK_UPS, KeyFilter
from actorkit.persistence.settings import PersistenceSettings
from tests.persistence.actors import Account
from tests.persistence.kit import sent, start, stored_in_doubt
from tests.persistence.many_keys import SlowJournal, put, put_all
from tests.support.tuning import tuned
from tests.support.waiting import spin_until

pytestmark = pytest.mark.thorough

HOUR_US = 3_600_000_000


def filter_of(system):
    [entity] = system.region.memory.here.values()
    return entity.gate.keys.filter


class LoadingJournal(SlowJournal):
    """Returns no keys at an activation, like a journal with an archive."""

    async def read_starts(self, streams, **how):
        return [StreamStart(each.events, each.keyed) for each in await super().read_starts(streams, **how)]


async def restarted(nodes, keys, entities=1, *, store=LoadingJournal, **changes):
    """Returns a new node, its journal and its accounts, which have the keys k0, k1 and so on between them."""
    inner = MemoryJournal()
    async with nodes.running(nodes.journal(inner)) as system:
        await put_all([system.get(Account, f"{n}") for n in range(entities)], range(keys))
    journal = store(inner)
    system = await nodes.start(journal, **changes)
    return system, journal, [system.get(Account, f"{n}") for n in range(entities)]


async def put_new(account, name, count=LOAD_AFTER_LOOK_UPS):
    """Puts under new keys, one after the other, and gives a load the time to finish."""
    for number in range(count):
        await put(account, f"{name}{number}")
    await asyncio.sleep(0.1)


@settings(max_examples=40)
@given(st.lists(st.text() | st.lists(st.text(), max_size=5) | st.integers(0, 700), max_size=12), st.integers(0, 3_000))
def test_a_filter_agrees_with_a_set(steps, keys_max):
    """A step is one key, a page of keys, or the size of a page. Only a dropped filter may know less than the set."""
    memory = SimpleNamespace(keys_bytes=0, keys_max_bytes=1 << 20)
    key_filter = KeyFilter(tuned(PersistenceSettings, keys_in_memory=keys_max), memory)
    key_filter.begin(0)
    added = []
    for step in steps:
        if isinstance(step, str):
            key_filter.add(step)
            added.append(step)
        else:
            page = step if isinstance(step, list) else [f"k{len(added) + n}" for n in range(step)]
            key_filter.add_page(b"".join(map(fingerprint, page)))
            added += page
        assert not any(map(key_filter.lacks, added))
        assert memory.keys_bytes == key_filter.size_bytes
    unused = sum(key_filter.lacks(f"unused {n}") for n in range(100))
    if len(added) > keys_max:
        assert unused == memory.keys_bytes == 0
    else:
        assert unused >= 95
        assert 4 * len(added) <= memory.keys_bytes <= 5 * len(added)


@pytest.mark.verifies("P3")
@pytest.mark.heavy_cases("10000")
@pytest.mark.parametrize("stored", [1_000, 10_000])
async def test_new_keys_need_no_read_once_their_look_ups_have_paid_for_the_load(nodes, stored):
    system, journal, accounts = await restarted(nodes, stored)
    await put_all(accounts, range(stored, stored + stored // 4))
    await spin_until(lambda: filter_of(system).cursor is None)
    assert journal.calls["read_fingerprints"] == 1 + stored // 2_048
    journal.calls.clear()
    await put_all(accounts, range(stored + stored // 4, 2 * stored))
    assert journal.calls["find_keys"] == 0
    assert 4 * 2 * stored < system.region.services.memory.keys_bytes < 5 * (2 * stored + 100)
    await put_all(accounts, range(2 * stored))
    assert await accounts[0].balance() == 2 * stored


@pytest.mark.verifies("P3")
async def test_a_small_entity_reads_nothing_for_new_keys_after_its_activation(nodes):
    system, journal, [account] = await restarted(nodes, 5, store=SlowJournal)
    assert await account.balance() == 5
    assert system.region.services.memory.keys_bytes == 0
    journal.calls.clear()
    await put_new(account, "new", 20)
    assert set(journal.calls) == {"append"}
    assert await put(account, "k1") == 2
    assert await account.balance() == 25


@pytest.mark.parametrize("limit", [{"keys_in_memory": 0}, {"keys_in_memory": 3}, {"keys_of_all_max_bytes": 8}])
async def test_a_small_entity_whose_keys_exceed_a_limit_looks_them_up(nodes, limit):
    _, _, [account] = await restarted(nodes, 5, store=SlowJournal, **limit)
    assert [await put(account, f"k{n}") for n in range(6)] == [1, 2, 3, 4, 5, 6]
    assert await account.balance() == 6


async def test_the_keys_of_an_activation_count_towards_keys_max(nodes):
    _, _, [account] = await restarted(nodes, 5, store=SlowJournal, keys_max=6)
    await put(account, "sixth")
    with pytest.raises(Overloaded):
        await put(account, "seventh")


async def test_an_entity_with_few_calls_loads_nothing_and_one_with_some_loads_little(nodes):
    system, journal, [account] = await restarted(nodes, 4_000)
    await put_new(account, "few", LOAD_AFTER_LOOK_UPS - 1)
    assert journal.calls["read_fingerprints"] == 0
    await put_new(account, "some", 1)
    assert journal.calls["read_fingerprints"] == 1
    assert system.region.services.memory.keys_bytes < 5 * 2_100
    await put_new(account, "more", 56)
    assert journal.calls["read_fingerprints"] == 1
    await put_new(account, "busy", 1)
    assert journal.calls["read_fingerprints"] == 2
    assert filter_of(system).lacks("new")
    assert filter_of(system).cursor is None


async def test_small_entities_share_one_read_at_a_time_and_commands_do_not_wait_for_it(nodes):
    _, journal, accounts = await restarted(nodes, 200, entities=100)
    read, may_read, reads = journal.inner.read_fingerprints, asyncio.Event(), []

    async def held(cursors, **how):
        reads.append(len(cursors))
        await may_read.wait()
        return await read(cursors, **how)

    journal.inner.read_fingerprints = held
    await put_all(accounts, range(200, 2_000))
    assert len(reads) == 1
    may_read.set()
    await asyncio.sleep(1)
    assert sum(reads) == 100
    assert len(reads) <= 5
    journal.calls.clear()
    await put_all(accounts, range(2_000, 2_200))
    assert set(journal.calls) == {"append"}


@pytest.mark.verifies("P3")
async def test_keys_that_are_pending_or_used_during_a_load_are_in_the_filter(nodes):
    system, journal, [account] = await restarted(nodes, 5)
    await put_new(account, "new", LOAD_AFTER_LOOK_UPS - 2)
    journal.hold()
    calls = []
    for amount, key in enumerate(["pending", "during"], 10):
        calls.append(start(put(account, key, amount)))
        await spin_until(lambda amount=amount: f"put {amount}" in Account.runs)
    await spin_until(lambda: journal.calls["read_fingerprints"] and filter_of(system).cursor is None)
    journal.let_go()
    replies = await asyncio.gather(*calls)
    assert [await put(account, "pending", 10), await put(account, "during", 11)] == replies


@pytest.mark.verifies("P3")
@pytest.mark.parametrize("is_fenced", [False, True])
async def test_a_loaded_filter_has_the_keys_from_before_the_window(nodes, is_fenced):
    system, _, [account] = await restarted(nodes, 1)
    nodes.clock.wall_offset_us += 100 * HOUR_US
    await put_new(account, "new")
    assert filter_of(system).lacks("unused")
    call, shard = put(account, "k0"), system.region.shard_of("account/0")
    if is_fenced:
        call.fence = shard.number, shard.tenure
    assert await sent(system, call, attempt=2) == 1


async def test_a_filter_that_was_loaded_while_the_clock_was_ahead_is_loaded_again(nodes):
    """It would lack archived keys that are within the window again."""
    _, journal, [account] = await restarted(nodes, 1)
    nodes.clock.wall_offset_us += 100 * HOUR_US
    # These store nothing, so the entity's time stays where it was.
    await asyncio.gather(
        *(account.hesitate.options(idempotency_key=f"{n}")() for n in range(9)), return_exceptions=True
    )
    await asyncio.sleep(1)
    await account.balance()
    assert journal.calls["read_fingerprints"] == 1
    nodes.clock.wall_offset_us -= 100 * HOUR_US
    await put_new(account, "new", 2 * LOAD_AFTER_LOOK_UPS)
    assert journal.calls["read_fingerprints"] == 2
    journal.calls.clear()
    await put_new(account, "newer")
    assert set(journal.calls) == {"append"}


async def test_a_filter_is_loaded_again_only_when_it_has_doubled(nodes):
    journal = SlowJournal()
    system = await nodes.start(journal, keys_window_s=3_600)
    account = system.get(Account, "a")
    for hour in range(16):
        await put_new(account, f"{hour}.", 50)
        nodes.clock.wall_offset_us += HOUR_US
        assert await put(account, "0.0") == 1
    assert journal.calls["read_fingerprints"] == 4


@pytest.mark.parametrize(
    "limit", [{"keys_in_memory": 100}, {"keys_of_all_max_bytes": 400}, {"entities_max_bytes": 1_600}]
)
async def test_an_entity_without_room_looks_keys_up_and_tries_ever_less_often(nodes, limit):
    system, journal, [account] = await restarted(nodes, 150, **limit)
    for number in range(1_000):
        await put(account, f"new{number}")
        assert system.region.services.memory.keys_bytes <= 400
    assert journal.calls["read_fingerprints"] == 3
    assert await put(account, "k0") == 1


async def test_idle_entities_lose_their_filters_before_a_busy_one(nodes):
    journal = SlowJournal()
    system = await nodes.start(journal, keys_of_all_max_bytes=4_000)
    idle = [system.get(Account, f"idle{number}") for number in range(8)]
    await put_all(idle, range(800))
    for second in range(12):
        await put_new(system.get(Account, "busy"), f"{second}.", 50)
        await asyncio.sleep(1)
    assert journal.calls["find_keys"] == 0
    assert system.region.entities == 9
    await put_all(idle, range(800))
    assert [await account.balance() for account in idle] == [100] * 8


async def test_a_failed_load_fails_no_call_and_is_tried_again(nodes):
    _, journal, [account] = await restarted(nodes, 5)

    async def failing(cursors, **how):
        raise JournalUnavailable("the network is down")

    journal.inner.read_fingerprints = failing
    await put_new(account, "new")
    del journal.inner.read_fingerprints
    await asyncio.sleep(1)
    await put_new(account, "newer", 2 * LOAD_AFTER_LOOK_UPS)
    journal.calls.clear()
    await put_new(account, "newest")
    assert set(journal.calls) == {"append"}
    assert await put(account, "k0") == 1


async def test_passivation_stops_a_load_and_frees_its_memory(nodes):
    system, journal, accounts = await restarted(nodes, 2_100, passivate_after_s=1.0)
    await put_new(accounts[0], "new", 64)
    assert system.region.services.memory.keys_bytes > 0
    read = journal.inner.read_fingerprints

    async def slow(cursors, **how):
        await asyncio.sleep(30)
        return await read(cursors, **how)

    journal.inner.read_fingerprints = slow
    await put(accounts[0], "last")
    assert system.region.services.key_reads.loaders.all[0].queue
    await asyncio.sleep(10)
    assert not system.region.services.key_reads.loaders.all[0].queue
    await asyncio.sleep(30)
    assert system.region.entities == system.region.services.memory.keys_bytes == 0


@pytest.mark.verifies("P3")
async def test_neither_a_failing_handler_nor_a_commit_in_doubt_costs_a_load(nodes):
    system, journal, [account] = await restarted(nodes, 5)
    await put_new(account, "new")
    size_bytes = system.region.services.memory.keys_bytes
    with pytest.raises(HandlerFailed):
        await account.boom()
    assert system.region.services.counters.settlements == 1
    assert system.region.services.memory.keys_bytes == size_bytes
    journal.calls.clear()
    await put_new(account, "newer")
    assert set(journal.calls) == {"append"}
    journal.script.append(stored_in_doubt)
    reply = await put(account, "doubt")
    await put_new(account, "newest")
    assert journal.calls["read_fingerprints"] == 0
    assert journal.calls["find_keys"] == 0
    assert [await put(account, "doubt"), await put(account, "k0")] == [reply, 1]


async def test_an_entity_that_fails_while_it_is_held_leaves_a_filter_with_the_key_of_the_hold(nodes):
    """The key of its transaction may be stored from a promise, which passes no output gate."""
    system, _, [account] = await restarted(nodes, 5)
    await put_new(account, "new")
    assert filter_of(system).lacks("promised")
    [entity] = system.region.memory.here.values()
    hop = SimpleNamespace(kind=SimpleNamespace(has_members=False))
    entity.hold(
        SimpleNamespace(handler=hop, key="promised", progress="ended", queue_again=lambda executed_perhaps: False)
    )
    entity.fail()
    await put(account, "next")
    assert not filter_of(system).lacks("promised")
