"""The contract of messages, channels and reminders, as tests. ``JournalSpec`` includes it."""

import msgspec
import pytest

from actorkit.journal.archive.segments import fingerprint
from actorkit.journal.protocols import Append, Fenced, Recorded, Refused, Store, StoredSnapshot
from actorkit.journal.records import (
    ANY,
    Appended,
    Conflict,
    Due,
    DuePage,
    Gone,
    Lane,
    RefusedCall,
    Reminder,
    Sending,
    Settlement,
)
from tests.journal.contract.kit import OWNER, SHARDS, StoreSpec, outcome_of, owing, some_append

A, B, C = "pool/a", "pool/b", "pool/c"
FIRST = 1 << 12
"""The number of the first message that the first record of a shard sends."""


def sending(expected: int, *calls: bytes, to: str = B, stream: str = A, shard: int = 0) -> Append:
    """Build an append with one event, and messages to one target."""
    append = some_append(expected, stream=stream, shard=shard)
    return msgspec.structs.replace(append, sends=tuple(Sending(to, call) for call in calls))


def settling(expected: int, settles: Settlement, *payloads: bytes, stream: str = B, shard: int = 1) -> Append:
    """Build an append of the receiver that acknowledges a message or reminder."""
    return msgspec.structs.replace(some_append(expected, *payloads, stream=stream, shard=shard), settles=settles)


async def due(store: Store, until_us: int = 1_000_000, *, limit: int = 100) -> list[Due]:
    """Read the channels and reminders that are due in any shard."""
    page = await store.read_due(range(SHARDS), until_us=until_us, limit=limit, skip=())
    return sorted(page.items, key=lambda item: (item.stream, item.lane, item.name))


async def everything(store: Store) -> tuple[list[list[Recorded]], DuePage, list[RefusedCall]]:
    """Read all stored data that an append can change."""
    logs = [await store.read_log(shard, after=0, limit=1000) for shard in range(SHARDS)]
    page = await store.read_due(range(SHARDS), until_us=1 << 60, limit=1000, skip=())
    return logs, page, await store.read_rejected(after=0, limit=1000)


@pytest.mark.asyncio
class DueSpec(StoreSpec):
    """The tests of the outbox that every ``Store`` must pass."""

    # ------------------------------------------------------------------------------------------------------- messages

    async def test_messages_are_numbered_by_position_and_index(self, store: Store) -> None:
        assert await store.append([some_append(0), sending(1, b"1", b"2"), sending(2, b"3")]) == [
            Appended(1),
            Appended(2),
            Appended(3),
        ]
        calls = ((2 << 12, b"1"), (2 << 12 | 1, b"2"), (3 << 12, b"3"))
        assert await due(store) == [Due(0, A, B, lane=True, at_us=101, tries=0, calls=calls)]

    async def test_an_append_is_told_whether_anything_waits_before_its_messages(self, store: Store) -> None:
        """The first message of a channel is delivered at once, so a wrong answer would let it overtake others."""
        assert await store.append([sending(0, b"1"), sending(1, b"2")]) == [
            Appended(1, first_in_lanes=True),
            Appended(2),
        ]
        assert await store.append([owing(sends=(Sending(C, b"3"), Sending(B, b"4")))]) == [Appended(3)]
        await store.append([owing(lanes=(Lane(C, 1 << 50, 9),))])
        assert await store.append([sending(2, b"5", to=C)]) == [Appended(4)]
        handled = [settling(n, Settlement(A, number)) for n, number in enumerate((FIRST, 2 << 12, 3 << 12 | 1))]
        assert (await store.append([*handled[:2], sending(3, b"6")]))[-1] == Appended(5)
        await store.append([handled[2], settling(3, Settlement(A, 5 << 12))])
        assert await store.append([sending(4, b"7")]) == [Appended(6, first_in_lanes=True)]

    async def test_messages_without_events_take_a_position_but_no_sequence(self, store: Store) -> None:
        sends = (Sending(B, b"1"), Sending(C, b"2"))
        assert await store.append([owing(expected=0, sends=sends), some_append(0)]) == [
            Appended(1, first_in_lanes=True),
            Appended(2),
        ]
        first, _ = await store.read_log(0, after=0, limit=9)
        assert (first.sequence, first.type, first.payload, first.outcome) == (0, "", b"", None)
        assert [(item.name, item.calls) for item in await due(store)] == [
            (B, ((FIRST, b"1"),)),
            (C, ((FIRST | 1, b"2"),)),
        ]
        assert await store.streams("pool", after="", limit=9) == [A]
        # Messages and an outcome share one record.
        assert await store.append([owing(expected=1, sends=sends, outcome=b"done")]) == [Appended(3)]

    async def test_reminders_settlements_and_lanes_alone_leave_no_record(self, store: Store) -> None:
        await store.append([sending(0, b"1"), some_append(1)])
        batch = [
            owing(expected=2, reminders=(Reminder("r", 500),)),
            owing(stream=B, shard=1, expected=0, settles=Settlement(A, FIRST)),
            owing(lanes=(Lane(B, 0, 0),)),
            some_append(2),
        ]
        assert await store.append(batch) == [Appended(2), Appended(0), Appended(2), Appended(3)]
        assert [item.name for item in await due(store)] == ["r"]
        assert await store.streams("pool", after="", limit=9) == [A]

    async def test_a_stream_may_send_to_itself(self, store: Store) -> None:
        await store.append([sending(0, b"1", to=A)])
        again = msgspec.structs.replace(sending(1, b"2", to=A), settles=Settlement(A, FIRST))
        assert await store.append([again]) == [Appended(2, first_in_lanes=True)]
        assert [item.calls for item in await due(store)] == [((2 << 12, b"2"),)]

    async def test_as_many_messages_as_an_append_may_have(self, store: Store) -> None:
        sends = tuple(Sending(f"pool/{n % 7}", b"%d" % n) for n in range(4096))
        assert await store.append([owing(expected=0, sends=sends)]) == [Appended(1)]
        there = await store.unacknowledged([Settlement(A, FIRST + n) for n in (0, 1, 4095, 4096)])
        assert there == [True, True, True, False]
        assert isinstance((await store.append([owing(expected=0, sends=(*sends, Sending(A, b"")))]))[0], Refused)

    # ---------------------------------------------------------------------------------------------------- settlements

    async def test_no_row_no_append(self, store: Store) -> None:
        await store.append([sending(0, b"1")])
        assert await store.append([settling(0, Settlement(A, FIRST))]) == [Appended(1)]
        before = await everything(store)
        again = msgspec.structs.replace(
            settling(1, Settlement(A, FIRST, refusal=b"no"), b"1", b"2"),
            key="k",
            outcome=b"done",
            sends=(Sending(C, b"x"),),
            reminders=(Reminder("r", 500),),
            lanes=(Lane(C, 5, 5),),
        )
        for gone in (again, owing(stream=B, shard=1, settles=again.settles), settling(1, Settlement(A, FIRST | 1))):
            assert await store.append([gone]) == [Gone()]
        assert await everything(store) == before
        assert await store.find_key(B, "k", since_us=0) is None

    async def test_a_message_is_settled_only_by_its_receiver(self, store: Store) -> None:
        await store.append([sending(0, b"1")])
        strangers = [
            settling(0, Settlement(A, FIRST), stream=C, shard=2),
            settling(0, Settlement(C, FIRST)),
            settling(0, Settlement(A, FIRST, "r"), stream=A, shard=0),
        ]
        assert await store.append(strangers[:2]) == [Gone(), Gone()]
        assert await store.append([settling(1, Settlement(A, FIRST, "r"), stream=A, shard=0)]) == [Gone()]
        assert await store.append([settling(0, Settlement(A, FIRST))]) == [Appended(1)]

    async def test_a_batch_may_settle_what_it_sends(self, store: Store) -> None:
        batch = [settling(0, Settlement(A, FIRST)), sending(0, b"1", b"2"), settling(0, Settlement(A, FIRST))]
        assert await store.append(batch) == [Gone(), Appended(1), Appended(1)]
        assert [item.calls for item in await due(store)] == [((FIRST | 1, b"2"),)]

    async def test_of_two_in_a_batch_that_settle_the_same_one_is_stored(self, store: Store) -> None:
        await store.append([sending(0, b"1"), owing(reminders=(Reminder("r", 500, b"c"),))])
        same = Settlement(A, FIRST)
        timer = owing(settles=Settlement(A, 500, "r"))
        batch = [settling(0, same), settling(1, same), settling(1, same, stream=C), some_append(1, stream=B, shard=1)]
        assert await store.append([*batch, timer, timer]) == [
            Appended(1),
            Gone(),
            Conflict(0),
            Appended(2),
            Appended(1),
            Gone(),
        ]

    async def test_what_follows_an_append_that_is_gone_conflicts(self, store: Store) -> None:
        batch = [settling(0, Settlement(A, FIRST)), some_append(1, stream=B, shard=1)]
        assert await store.append(batch) == [Gone(), Conflict(0)]

    async def test_many_messages_in_one_batch(self, store: Store) -> None:
        count = 1300
        senders, receivers = ([f"pool/{kind}{n}" for n in range(count)] for kind in "sr")
        sent = await store.append(
            [sending(0, b"1", b"2", to=receivers[n], stream=senders[n], shard=n % 4) for n in range(count)]
        )
        numbers = [result.position << 12 for result in sent if isinstance(result, Appended)]
        assert len(numbers) == count
        for second in (0, 1):
            settles = [Settlement(senders[n], numbers[n] | second) for n in range(count)]
            assert await store.unacknowledged(settles) == [True] * count
            batch = [settling(second, settles[n], stream=receivers[n], shard=n % 4) for n in range(count)]
            assert all(isinstance(result, Appended) for result in await store.append(batch))
            assert await store.unacknowledged(settles) == [False] * count
            left = await store.read_due(range(SHARDS), until_us=1000, limit=2 * count, skip=())
            assert len(left.items) == (0 if second else count)
            assert all(item.calls == ((numbers[int(item.stream[6:])] | 1, b"2"),) for item in left.items)
        starts = await store.read_starts(receivers, limit=9)
        assert [len(start.events.sequences) for start in starts if start.events is not None] == [2] * count

    async def test_unsettled(self, store: Store) -> None:
        await store.append([sending(0, b"1", b"2"), sending(1, b"3", to=C), owing(reminders=(Reminder("r", 500),))])
        asked = [
            Settlement(A, FIRST),
            Settlement(A, FIRST | 1),
            Settlement(A, 2 << 12),
            Settlement(A, 500, "r"),
            Settlement(A, 501, "r"),
            Settlement(A, 500, "s"),
            Settlement(A, 500),
            Settlement(B, FIRST),
        ]
        assert await store.unacknowledged(asked) == [True, True, True, True, False, False, False, False]
        await store.append([settling(0, asked[0]), owing(settles=asked[3])])
        assert await store.unacknowledged(asked) == [False, True, True, False, False, False, False, False]
        assert await store.unacknowledged(asked * 100) == [False, True, True, False, False, False, False, False] * 100
        assert await store.unacknowledged([]) == []

    # ---------------------------------------------------------------------------------------------------------- fence

    async def test_what_is_fenced_or_conflicts_changes_nothing(self, store: Store) -> None:
        await store.append([sending(0, b"1"), owing(reminders=(Reminder("r", 500, b"c"),))])
        before = await everything(store)
        whole = owing(
            stream=B,
            shard=1,
            expected=0,
            sends=(Sending(A, b"x"),),
            reminders=(Reminder("r", 500),),
            settles=Settlement(A, FIRST, refusal=b"no"),
        )
        removing = owing(reminders=(Reminder("r", 0),), lanes=(Lane(B, 900, 1),))
        batch = [
            msgspec.structs.replace(whole, epoch=2),
            msgspec.structs.replace(whole, expected=1),
            msgspec.structs.replace(removing, epoch=2),
            msgspec.structs.replace(removing, expected=2),
        ]
        assert await store.append(batch) == [Fenced(1), Conflict(0), Fenced(1), Conflict(1)]
        assert await everything(store) == before
        assert await store.append([whole, removing]) == [Appended(1, first_in_lanes=True), Appended(1)]

    async def test_a_settlement_is_fenced_by_the_receivers_shard_alone(self, store: Store) -> None:
        await store.append([sending(0, b"1", b"2")])
        await store.acquire([0], owner=OWNER)
        assert await store.append([settling(0, Settlement(A, FIRST))]) == [Appended(1)]
        await store.acquire([1], owner=OWNER)
        assert await store.append([settling(1, Settlement(A, FIRST | 1))]) == [Fenced(2)]

    async def test_what_is_no_decision_of_the_stream_has_no_expected_sequence(self, store: Store) -> None:
        await store.append([some_append(0, b"1", b"2")])
        assert await store.append([owing(sends=(Sending(B, b"x"),)), some_append(2)]) == [
            Appended(3, first_in_lanes=True),
            Appended(4),
        ]
        assert await store.append([some_append(ANY)]) == [Conflict(3)]

    # ------------------------------------------------------------------------------------------------------ reminders

    async def test_a_reminder_is_due_at_its_time(self, store: Store) -> None:
        await store.append([owing(expected=0, reminders=(Reminder("r", 500, b"c"), Reminder("s", 501)))])
        assert await due(store, 499) == []
        assert await due(store, 500) == [Due(0, A, "r", lane=False, at_us=500, tries=0, calls=((500, b"c"),))]
        assert [item.calls for item in await due(store, 501)] == [((500, b"c"),), ((501, b""),)]

    async def test_a_reminder_takes_the_place_of_the_one_of_its_name(self, store: Store) -> None:
        await store.append([owing(reminders=(Reminder("r", 500, b"1"),)), owing(reminders=(Reminder("r", 400, b"2"),))])
        await store.append([owing(stream=B, shard=1, reminders=(Reminder("r", 500, b"other"),))])
        assert [item.calls for item in await due(store)] == [((400, b"2"),), ((500, b"other"),)]
        twice = (Reminder("r", 300, b"3"), Reminder("r", 600, b"4"))
        await store.append([owing(reminders=twice)])
        assert [item.calls for item in await due(store)] == [((600, b"4"),), ((500, b"other"),)]

    async def test_a_reminder_that_was_moved_stays(self, store: Store) -> None:
        await store.append([owing(reminders=(Reminder("r", 500, b"1"),))])
        await store.append([owing(reminders=(Reminder("r", 700, b"2"),))])
        assert await store.append([settling(0, Settlement(A, 500, "r"), stream=A, shard=0)]) == [Gone()]
        assert [item.calls for item in await due(store)] == [((700, b"2"),)]
        assert await store.append([settling(0, Settlement(A, 700, "r"), stream=A, shard=0)]) == [Appended(1)]
        assert await due(store) == []

    async def test_an_append_may_set_again_the_reminder_that_it_settles(self, store: Store) -> None:
        await store.append([owing(reminders=(Reminder("r", 500, b"1"),))])
        again = owing(settles=Settlement(A, 500, "r"), reminders=(Reminder("r", 600, b"2"),))
        assert await store.append([again, again]) == [Appended(0), Gone()]
        assert [item.calls for item in await due(store)] == [((600, b"2"),)]

    async def test_deleting_a_reminder(self, store: Store) -> None:
        forget = owing(expected=0, reminders=(Reminder("r", 0),))
        await store.append([owing(reminders=(Reminder("r", 500), Reminder("s", 500)))])
        assert await store.append([forget, forget]) == [Appended(0), Appended(0)]
        assert [item.name for item in await due(store)] == ["s"]
        assert await store.append([owing(settles=Settlement(A, 500, "r"))]) == [Gone()]

    # ---------------------------------------------------------------------------------------------------------- lanes

    async def test_a_waiting_lane_stays_as_it_is_and_in_order(self, store: Store) -> None:
        await store.append([sending(0, b"1"), owing(lanes=(Lane(B, 900, 3),))])
        await store.append([sending(1, b"2"), sending(2, b"3", to=C)])
        waiting = Due(0, A, B, lane=True, at_us=900, tries=3, calls=((FIRST, b"1"), (2 << 12, b"2")))
        assert await due(store, 899) == [Due(0, A, C, lane=True, at_us=102, tries=0, calls=((3 << 12, b"3"),))]
        assert (await due(store, 900))[0] == waiting

    async def test_a_lane_ends_with_its_last_message_and_one_that_got_another_stays(self, store: Store) -> None:
        await store.append([sending(0, b"1"), sending(1, b"2", to=C), owing(lanes=(Lane(B, 900, 3), Lane(C, 900, 3)))])
        await store.append([sending(2, b"3", to=C)])
        handled = [settling(0, Settlement(A, FIRST)), settling(0, Settlement(A, 2 << 12), stream=C, shard=2)]
        assert await store.append(handled) == [Appended(1), Appended(1)]
        assert await due(store) == [Due(0, A, C, lane=True, at_us=900, tries=3, calls=((3 << 12, b"3"),))]
        assert await store.append([owing(lanes=(Lane(B, 150, 0), Lane(C, 150, 0)))]) == [Appended(3)]
        assert await due(store) == [Due(0, A, C, lane=True, at_us=150, tries=0, calls=((3 << 12, b"3"),))]
        await store.append([sending(3, b"4")])
        assert (await due(store))[0] == Due(0, A, B, lane=True, at_us=103, tries=0, calls=((4 << 12, b"4"),))

    async def test_lanes_within_a_batch(self, store: Store) -> None:
        """Each append of a batch sees the channels as the previous append left them."""
        later = owing(lanes=(Lane(B, 900, 1),))
        await store.append([sending(0, b"1"), later])
        await store.append([settling(0, Settlement(A, FIRST)), later, sending(1, b"2")])
        assert [(item.at_us, item.tries) for item in await due(store)] == [(101, 0)]
        await store.append([later, sending(2, b"3"), settling(1, Settlement(A, 2 << 12)), sending(3, b"4")])
        calls = ((3 << 12, b"3"), (4 << 12, b"4"))
        assert [(item.at_us, item.tries, item.calls) for item in await due(store)] == [(900, 1, calls)]
        batch = [settling(2, Settlement(A, 4 << 12)), settling(3, Settlement(A, 3 << 12)), sending(4, b"5"), later]
        assert await store.append(batch) == [Appended(3), Appended(4), Appended(5, first_in_lanes=True), Appended(5)]
        assert [(item.at_us, item.tries, item.calls) for item in await due(store)] == [(900, 1, ((5 << 12, b"5"),))]

    async def test_a_lane_gives_its_first_messages(self, store: Store) -> None:
        await store.append([sending(0, *(b"%d" % n for n in range(100)))])
        (item,) = await due(store)
        assert [call for _, call in item.calls] == [b"%d" % n for n in range(64)]
        half = b"x" * min(600_000, store.capabilities.payload_max_bytes)
        await store.append([sending(0, half, half, b"", stream=C, shard=2), sending(0, b"y", half, half, stream=B)])
        sizes = {item.stream: [len(call) for _, call in item.calls] for item in await due(store)}
        assert sizes[C] == [len(half)]
        assert sizes[B] == [1, len(half)]

    # -------------------------------------------------------------------------------------------------- what is due

    async def test_oldest_first_and_when_the_next_is_due(self, store: Store) -> None:
        batch = [owing(reminders=tuple(Reminder(f"r{n}", n * 10) for n in (5, 1, 4, 2, 3)))]
        await store.append([*batch, owing(stream=B, shard=1, reminders=(Reminder("r", 70),))])
        page = await store.read_due([0, 1, 2], until_us=40, limit=2, skip=())
        assert [(item.name, item.at_us) for item in page.items] == [("r1", 10), ("r2", 20)]
        assert page.next_us == {0: 30, 1: 70}
        page = await store.read_due([1, 0], until_us=40, limit=9, skip=())
        assert ([item.name for item in page.items], page.next_us) == (["r1", "r2", "r3", "r4"], {0: 50, 1: 70})
        assert await store.read_due([2, 3], until_us=40, limit=9, skip=()) == DuePage([], {})
        assert await store.read_due([], until_us=40, limit=9, skip=()) == DuePage([], {})
        assert await store.read_due([0, 1], until_us=99, limit=0, skip=()) == DuePage([], {0: 10, 1: 70})

    async def test_what_is_under_way_is_skipped(self, store: Store) -> None:
        strange = "r/\x00'\"ä\U0001f600"
        await store.append([sending(0, b"1"), owing(reminders=(Reminder(B, 10), Reminder(strange, 20)))])
        skip = {(A, B, False), (A, strange, False), (C, "r", True)}
        page = await store.read_due([0], until_us=1000, limit=1, skip=skip)
        assert [(item.name, item.lane) for item in page.items] == [(B, True)]
        assert page.next_us == {}
        page = await store.read_due([0], until_us=15, limit=9, skip=skip)
        assert page == DuePage([], {0: 100})
        page = await store.read_due([0], until_us=1000, limit=9, skip=[(A, B, True)])
        assert [item.name for item in page.items] == [B, strange]

    async def test_a_shard_with_much_does_not_hold_up_the_others(self, store: Store) -> None:
        for shard, count in ((0, 300), (1, 1), (2, 5)):
            reminders = tuple(Reminder(f"r{n}", n + 1 + shard * 1000) for n in range(count))
            await store.append([owing(stream=f"pool/{shard}", shard=shard, reminders=reminders)])
        page = await store.read_due(range(SHARDS), until_us=10_000, limit=30, skip=())
        assert {1, 2} <= {item.shard for item in page.items}
        assert 10 < len(page.items) <= 30
        seen: set[tuple[str, str, bool]] = set()
        while page.items:
            new = {(item.stream, item.name, item.lane) for item in page.items}
            assert not new & seen
            seen |= new
            page = await store.read_due(range(SHARDS), until_us=10_000, limit=30, skip=seen)
        assert (len(seen), page.next_us) == (306, {})
        page = await store.read_due(range(SHARDS), until_us=10_000, limit=2, skip=())
        assert [item.shard for item in page.items] == [0, 1]
        assert page.next_us == {0: 2, 2: 2001}

    # -------------------------------------------------------------------------------------------------- refused calls

    async def test_a_refused_call_is_kept_and_can_be_dropped(self, store: Store) -> None:
        await store.append([sending(0, b"1", b"2"), owing(reminders=(Reminder("r", 500, b"c"),))])
        refusing = [
            owing(stream=B, shard=1, time_us=200, settles=Settlement(A, FIRST, refusal=b"no")),
            owing(time_us=600, settles=Settlement(A, 500, "r", refusal=b"")),
        ]
        assert await store.append(refusing) == [Appended(0), Appended(1)]
        assert await store.append(refusing) == [Gone(), Gone()]
        first, second = await store.read_rejected(after=0, limit=9)
        assert first == RefusedCall(first.id, A, B, b"1", b"no", 200)
        assert second == RefusedCall(second.id, A, A, b"c", b"", 600)
        assert first.id < second.id
        assert await store.read_rejected(after=first.id, limit=9) == [second]
        assert await store.read_rejected(after=0, limit=1) == [first]
        assert await store.drop_rejected(second.id)
        assert not await store.drop_rejected(second.id)
        assert not await store.retry_rejected(second.id)
        assert await store.read_rejected(after=0, limit=9) == [first]
        await store.append([owing(stream=B, shard=1, settles=Settlement(A, FIRST | 1, refusal=b"no"))])
        assert (await store.read_rejected(after=first.id, limit=9))[0].id > second.id

    async def test_a_refused_message_comes_back_before_newer_ones(self, store: Store) -> None:
        await store.append([sending(0, b"1", b"2", b"3")])
        await store.append([owing(stream=B, shard=1, settles=Settlement(A, FIRST | 1, refusal=b"no"))])
        await store.append([owing(lanes=(Lane(B, 900, 4),))])
        (refused,) = await store.read_rejected(after=0, limit=9)
        assert await store.retry_rejected(refused.id)
        assert await store.read_rejected(after=0, limit=9) == []
        (item,) = await due(store, 100)
        assert item.calls == ((FIRST, b"1"), (FIRST | 1, b"2"), (FIRST | 2, b"3"))
        assert item.tries == 0
        assert await store.append([settling(0, Settlement(A, FIRST | 1))]) == [Appended(1)]

    async def test_a_refused_message_brings_its_lane_back(self, store: Store) -> None:
        await store.append([sending(0, b"1", stream=C, shard=2)])
        await store.append([owing(stream=B, shard=1, time_us=200, settles=Settlement(C, FIRST, refusal=b"no"))])
        await store.append([owing(stream=C, shard=2, lanes=(Lane(B, 900, 1),))])
        assert await due(store) == []
        (refused,) = await store.read_rejected(after=0, limit=9)
        assert await store.retry_rejected(refused.id)
        assert await due(store, 200) == [Due(2, C, B, lane=True, at_us=200, tries=0, calls=((FIRST, b"1"),))]

    async def test_a_refused_reminder_comes_back_as_a_message_before_all_others(self, store: Store) -> None:
        await store.append([owing(reminders=(Reminder("r", 500, b"c"),)), sending(0, b"1", to=A)])
        await store.append([owing(settles=Settlement(A, 500, "r", refusal=b"no"), reminders=(Reminder("r", 700),))])
        (refused,) = await store.read_rejected(after=0, limit=9)
        assert await store.retry_rejected(refused.id)
        reminder, lane = await due(store)
        assert reminder.calls == ((700, b""),)
        assert [call for _, call in lane.calls] == [b"c", b"1"]
        again = Settlement(A, lane.calls[0][0])
        assert await store.unacknowledged([again]) == [True]
        assert await store.append([settling(1, again, stream=A, shard=0)]) == [Appended(2)]

    # -------------------------------------------------------------------------------------------- what cannot be stored

    @pytest.mark.parametrize(
        "bad",
        [
            owing(),
            owing(epoch=1, expected=0),
            owing(reminders=(Reminder("r", -1),)),
            owing(reminders=(Reminder("r", 1 << 63),)),
            owing(reminders=(Reminder("\ud800", 1),)),
            owing(sends=(Sending("\ud800", b""),)),
            owing(lanes=(Lane("\ud800", 1, 0),)),
            owing(lanes=(Lane(B, 1 << 63, 0),)),
            owing(settles=Settlement("\ud800", 1)),
            owing(settles=Settlement(A, 1, "\ud800")),
            owing(settles=Settlement(A, 1 << 63)),
            owing(settles=Settlement(B, 500, "r")),
            msgspec.structs.replace(owing(reminders=(Reminder("r", 1),)), key="k"),
        ],
        ids=repr,
    )
    async def test_what_cannot_be_owed_is_refused_for_itself(self, store: Store, bad: Append) -> None:
        got = await store.append([sending(0, b"1"), bad, some_append(1)])
        assert isinstance(got[1], Refused)
        assert got[1].why
        assert [got[0], got[2]] == [Appended(1, first_in_lanes=True), Appended(2)]
        assert [item.name for item in await due(store)] == [B]

    async def test_calls_that_are_too_large_are_refused(self, store: Store) -> None:
        largest = b"x" * store.capabilities.payload_max_bytes
        await store.append([sending(0, b"1")])
        for large, stored in ((largest, True), (largest + b"x", False)):
            batch = [
                owing(sends=(Sending(B, large),)),
                owing(reminders=(Reminder("r", 500, large),)),
                owing(stream=B, shard=1, settles=Settlement(A, FIRST, refusal=large)),
            ]
            assert [isinstance(result, Appended) for result in await store.append(batch)] == [stored] * 3
        assert [len(item.calls[0][1]) for item in await due(store)] == [len(largest)] * 2

    # ---------------------------------------------------------------------------------------------- streams' beginnings

    async def test_the_beginnings_of_many_streams(self, store: Store) -> None:
        await store.append([some_append(n, b"%d" % n, key="k" if n == 9 else None) for n in range(10)])
        await store.append([some_append(0, b"1", b"", stream=B, shard=1)])
        await store.append([outcome_of(0, b"no", key="k", stream="pool/\x00", shard=1)])
        streams = ["pool/none", A, "pool/\x00", B, "pool/", A]
        for limit in (1, 2, 10, 100):
            starts = await store.read_starts(streams, limit=limit)
            assert [start.keyed for start in starts] == [False, True, True, False, False, True]
            for stream, start in zip(streams, starts, strict=True):
                whole = await store.read_stream(stream, after=0, limit=100)
                page = start.events
                assert page is not None
                assert list(page.sequences) == [event.sequence for event in whole[:limit]]
                assert list(page.kinds) == [(event.type, event.version) for event in whole[:limit]]
                assert list(page.payloads) == [event.payload for event in whole[:limit]]
                assert page.time_us == (whole[:limit][-1].time_us if whole else 0)
                assert page.more or len(whole) <= limit
        assert await store.read_starts([], limit=9) == []

    async def test_the_fingerprints_of_a_beginning_have_all_keys_or_are_absent(self, store: Store) -> None:
        many, rejected = "pool/many", "pool/rejected"
        keys = {A: ["first", "é \x00", "last"], B: [], many: [f"k{n}" for n in range(300)], rejected: ["only"]}
        await store.append([some_append(0, key="first"), outcome_of(1, b"no", key="é \x00"), some_append(1)])
        await store.append([some_append(2, b"1", b"2", key="last"), some_append(0, stream=B, shard=1)])
        await store.append([outcome_of(0, b"no", key=key, stream=many) for key in keys[many]])
        await store.append([outcome_of(0, b"no", key="only", stream=rejected)])
        for limit in (1, 4, 100):
            for stream, start in zip(keys, await store.read_starts(list(keys), limit=limit), strict=True):
                if start.fingerprints is not None:
                    found = [start.fingerprints[n : n + 4] for n in range(0, len(start.fingerprints), 4)]
                    assert sorted(found) == sorted(map(fingerprint, keys[stream]))

    async def test_a_stream_with_a_snapshot_is_recovered_by_itself(self, store: Store) -> None:
        await store.append([some_append(0, key="k"), some_append(0, stream=B, shard=1)])
        await store.save_snapshot(StoredSnapshot(A, 1, 1, b"state"), keep=1)
        one, other = await store.read_starts([A, B], limit=9)
        assert (one.events, one.keyed) == (None, True)
        assert other.events is not None
        await store.delete_snapshots(A)
        assert (await store.read_starts([A], limit=9))[0].events is not None

    async def test_the_beginnings_of_large_streams_are_bounded_together(self, store: Store) -> None:
        large = b"x" * min(500_000, store.capabilities.payload_max_bytes)
        streams = [f"pool/{n}" for n in range(6)]
        for stream in streams:
            await store.append([some_append(0, large, large, large, large, stream=stream)])
        starts = await store.read_starts(streams, limit=100)
        read = 0
        for start in starts:
            if start.events is not None:
                assert start.events.sequences, "an empty page would stand for a new stream"
                assert start.events.more == (len(start.events.sequences) < 4)
                read += sum(map(len, start.events.payloads))
        assert 0 < read < 24 * len(large)
