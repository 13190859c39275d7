"""The contract for a store's parts: a wrapper keeps each of them, and can inject faults into each of them."""

import inspect
from operator import attrgetter
from typing import get_protocol_members

import pytest

from actorkit.errors import JournalUnavailable
from actorkit.journal import parts
from actorkit.journal.archive.index import ArchiveIndex
from actorkit.journal.protocols import Store
from actorkit.journal.records import OldestQuery
from actorkit.testing.faulty_journal import FaultyJournal
from actorkit.testing.forwarding import ForwardingStore
from tests.journal.contract.kit import OWNER, StoreSpec, some_append

_OBJECTS = {
    "recent": parts.EventReader,
    "browser": parts.Browser,
    "rows": parts.Rows,
    "gap_tables": parts.GapTables,
    "inbox": parts.Inbox,
    "standby": parts.Standby,
    "server_clock": parts.ServerClock,
    "crossings": parts.Crossings,
}


def absent_members(store):
    """Return the members that an open store has set to ``None``. Fails if it lacks one."""
    return {name for name in get_protocol_members(Store) - {"last_salt"} if getattr(store, name) is None}


def _operations(store):
    """Yield the path and the signature of each asynchronous operation that an open store has."""
    protocols = {f"{name}.": protocol for name, protocol in _OBJECTS.items() if getattr(store, name) is not None}
    protocols[""] = Store
    if store.archive is not None:
        protocols["archive.index."] = ArchiveIndex
    for prefix, protocol in protocols.items():
        for name, function in inspect.getmembers(protocol, inspect.iscoroutinefunction):
            if prefix + name not in ("open", "close", "find", "upgrade"):
                yield prefix + name, inspect.signature(function)


@pytest.mark.asyncio
class PartsSpec(StoreSpec):
    """Tests that hold for every part, including parts that are added later."""

    async def test_a_store_behind_wrappers_keeps_its_parts(self, store: Store) -> None:
        await store.append([some_append(0, key="k", outcome=b"done")])
        for found in (ForwardingStore(store), FaultyJournal(store), FaultyJournal(ForwardingStore(store))):
            assert absent_members(found) == absent_members(store)
            assert found.identity == store.identity
            assert found.read_only == store.read_only
            assert [each.member for each in await found.list_members()] == [OWNER]
            assert len(await found.recent.read_stream("pool/a", after=0, limit=9)) == 1
            assert await found.find_keys([("pool/a", "k", 0)]) == [b"done"]
            assert await found.browser.count_streams() == {"pool": 1}
            if found.archive is not None:
                assert len(await found.archive.index.read_log(0, after=0, limit=9)) == 1
            if found.inbox is not None:
                assert await found.inbox.last_posted() == 0
            if found.standby is not None:
                assert not (await found.standby.standby_state()).required

    async def test_a_fault_can_be_injected_into_every_operation_of_every_part(self, store: Store) -> None:
        faulty, fault = FaultyJournal(store), JournalUnavailable("injected")
        faulty.on_read = lambda method: fault
        for path, signature in _operations(store):
            # The fault comes before the store sees the arguments, so their values do not matter.
            arguments = dict.fromkeys(list(signature.parameters)[1:])
            with pytest.raises(JournalUnavailable) as raised:
                await attrgetter(path)(faulty)(**arguments)
            assert raised.value is fault, path

    async def test_listing_the_members_is_no_heartbeat(self, store: Store) -> None:
        joined = await store.heartbeat("node-2#a", b"record", joins=True)
        assert [each.member for each in joined] == [OWNER, "node-2#a"]
        assert await store.list_members() == await store.list_members() == joined
        await store.leave(OWNER)
        assert await store.list_members() == joined[1:]

    async def test_fences_rise_whatever_the_clock_says(self, store: Store) -> None:
        first = await store.next_fence(10**15)
        assert 10**15 <= first < await store.next_fence(0) < await store.next_fence(10**15)

    async def test_named_numbers_add_up_are_replaced_and_expire_by_subject(self, store):
        assert await store.read_meta("sink:") == {}
        await store.write_meta("token_salt", {"": 7})
        await store.write_meta("sink:", {"mails a/B": 1, "Mails %20": 2})
        await store.write_meta("sink:", {"mails a/B": 8, "audit a/B": 9})
        await store.write_meta("sink:", {})
        assert await store.read_meta("sink:") == {"mails a/B": 8, "Mails %20": 2, "audit a/B": 9}
        await store.expire_meta("sink:", until=8)
        assert await store.read_meta("sink:") == {"audit a/B": 9}
        assert await store.read_meta("token_salt") == {"": 7}

    async def test_the_beginnings_of_streams_in_several_shards_are_read_together(self, store):
        await store.append([some_append(0, stream="pool/a"), some_append(0, stream="pool/b", shard=1)])
        streams = ["pool/a", "pool/b", "pool/none"]
        beginnings = await store.read_beginnings(streams)
        assert {stream: each.sequence for stream, each in beginnings.items()} == {"pool/a": 1, "pool/b": 1}
        oldest = await store.read_oldest(dict.fromkeys(streams, 5), OldestQuery("None", 0, b"mark", 0, 1_000))
        assert {stream: len(each.events) for stream, each in oldest.items()} == {"pool/a": 1, "pool/b": 1}
