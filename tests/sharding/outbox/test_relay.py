"""P14: what entities send arrives, once and in order, and they are reminded once, whatever was down meanwhile."""

import asyncio
from collections import Counter, deque
from collections.abc import AsyncIterator, Awaitable, Callable
from datetime import timedelta
from functools import partial
from itertools import pairwise
from typing import Any, ClassVar

import pytest
from structlog.testing import capture_logs

from actorkit import (
    ActorSystem,
    Event,
    PersistentActor,
    Rejected,
    State,
    SystemSettings,
    applies,
    command,
    field,
    query,
)
from actorkit._base.ids import PersistenceId, shard_of
from actorkit.errors import Overloaded
from actorkit.journal.records import Due, DuePage
from actorkit.sharding.settings import ShardingSettings
from actorkit.testing import SimulatedCluster
from actorkit.testing.simulation import NodeSettings, World
from tests.cluster.worlds import formed
from tests.persistence.kit import (
    Nodes,
    ScriptedJournal,
    lost_for_lack_of_space,
    lost_in_doubt,
    stored_in_doubt,
    stored_without_answer,
    take_over,
    turns,
)
from tests.support.tiers import slow_after
from tests.support.tuning import tuned
from tests.support.waiting import spin_until, until

FEW_SHARDS = 8
"""For tests that let an hour pass. An idle node's work grows with its shards."""


class Heard(Event, name="courier.heard"):
    sender: str
    text: str


class Diary(State):
    heard: list[str] = field(default_factory=list[str])

    @applies(Heard)
    def has_heard(self, event: Heard) -> None:
        self.heard.append(f"{event.sender}: {event.text}")


class Parrot(PersistentActor[Diary, Heard], name="courier.parrot"):
    deaf: ClassVar[set[str]] = set()
    """Those of them fail to hear anything."""
    tried: ClassVar[list[tuple[str, str, float]]] = []
    """Who was to hear what, and when."""
    listening: ClassVar[Callable[[], None]]
    """Called with each of these."""

    @command
    def tell(self, to: str, texts: list[str]) -> None:
        for text in texts:
            self.send(self.get(Parrot, to).hear(self.entity_id, text))

    @command
    def hear(self, sender: str, text: str) -> None:
        Parrot.tried.append((self.entity_id, text, self.context.now_us / 1e6))
        Parrot.listening()
        if self.entity_id in Parrot.deaf:
            raise RuntimeError("deaf")
        if text == "nonsense":
            raise Rejected("that makes no sense")
        self.emit(Heard(sender, text))

    @command
    def note(self, text: str, after_s: float) -> None:
        """Is reminded of it, under its first word; of what begins with somebody's name and a colon, they are told."""
        to, colon, rest = text.partition(": ")
        call = self.get(Parrot, to).hear(self.entity_id, rest) if colon else self.hear("itself", text)
        self.remind(text.split()[0], call, after=timedelta(seconds=after_s))

    @command
    def chatter_later(self, name: str, events: int) -> None:
        self.remind(name, self.chatter(events), after=timedelta(seconds=1))

    @command
    def chatter(self, events: int) -> None:
        Parrot.tried.append((self.entity_id, "", self.context.now_us / 1e6))
        for _ in range(events):
            self.emit(Heard("", ""))

    @command
    def forget_about(self, word: str) -> None:
        self.forget(word)

    @query
    def heard(self) -> list[str]:
        return self.state.heard


@pytest.fixture(autouse=True)
def _fresh_parrots() -> None:
    Parrot.deaf.clear()
    Parrot.tried.clear()
    Parrot.listening = lambda: None


@pytest.fixture
async def journal(nodes: Nodes) -> AsyncIterator[ScriptedJournal]:
    journal = nodes.journal()
    yield journal
    owed = await journal.inner.read_due(range(journal.inner.shards), until_us=1 << 62, limit=100, skip=())
    assert owed.items == [], "everything was handled"


def numbers(count: int) -> list[str]:
    return [f"{number}" for number in range(count)]


def lines(sender: str, texts: list[str]) -> list[str]:
    return [f"{sender}: {text}" for text in texts]


async def hears(system: ActorSystem, id: str, expected: list[str]) -> None:
    """Waits until the parrot has heard as much, and nothing more comes."""
    parrot, heard = system.get(Parrot, id), list[str]()
    while len(heard) < len(expected):
        heard = await parrot.heard()
        await asyncio.sleep(0.01)
    await asyncio.sleep(20)
    assert await parrot.heard() == expected


# --------------------------------------------------------------------------------------------------------------- lanes


async def test_a_lane_waits_for_a_receiver_that_fails_for_longer_each_time_and_nobody_else_does(
    nodes: Nodes, journal: ScriptedJournal
) -> None:
    system = await nodes.start(journal)
    a = system.get(Parrot, "a")
    Parrot.deaf.add("b")
    began_s = nodes.clock.wall_us() / 1e6
    await a.tell("b", ["1", "2"])
    await asyncio.sleep(5)
    await a.tell("c", ["1"])
    await a.tell("b", ["3"])
    await asyncio.sleep(0.1)
    assert await system.get(Parrot, "c").heard() == ["a: 1"]
    await asyncio.sleep(10.8)
    tries = [at_s - began_s for who, text, at_s in Parrot.tried if who == "b"]
    assert tries == pytest.approx([0, 1, 3, 7, 15], abs=0.1)
    assert {text for who, text, _ in Parrot.tried if who == "b"} == {"1"}, "none overtakes the first"
    Parrot.deaf.clear()
    await hears(system, "b", ["a: 1", "a: 2", "a: 3"])


async def test_pauses_between_tries_have_an_end(nodes: Nodes, journal: ScriptedJournal) -> None:
    system = await nodes.start(journal, redelivery_max_s=4.0)
    Parrot.deaf.add("b")
    await system.get(Parrot, "a").tell("b", ["1"])
    await asyncio.sleep(60)
    times = [at_s for _, _, at_s in Parrot.tried]
    pauses = [later - earlier for earlier, later in pairwise(times)]
    assert pauses == pytest.approx([1, 2, *[4] * (len(pauses) - 2)], abs=0.1)
    Parrot.deaf.clear()
    await hears(system, "b", ["a: 1"])


@pytest.mark.slow
@pytest.mark.heavy
async def test_a_receiver_that_was_away_for_long_hears_soon_after(nodes: Nodes, journal: ScriptedJournal) -> None:
    """It has not failed, so it is not tried for longer and longer each time."""
    system = await nodes.start(journal, shards=FEW_SHARDS, lease_s=3600.0)
    await take_over(journal.inner, shard_of("courier.parrot/b", system.store.shards))
    await system.get(Parrot, "a").tell("b", ["1"])
    await asyncio.sleep(3600)
    assert Parrot.tried == []
    await asyncio.sleep(11)
    assert len(Parrot.tried) == 1
    await hears(system, "b", ["a: 1"])


async def test_more_messages_than_travel_together_arrive_in_order(nodes: Nodes, journal: ScriptedJournal) -> None:
    system = await nodes.start(journal)
    await system.get(Parrot, "a").tell("b", numbers(500))
    await hears(system, "b", lines("a", numbers(500)))


@pytest.mark.thorough
@pytest.mark.parametrize("fault", [lost_for_lack_of_space, lost_in_doubt, stored_in_doubt])
@pytest.mark.parametrize("commits_before", range(2, 6))
async def test_a_delivery_that_pauses_keeps_its_order_through_a_failed_commit(
    nodes, journal, monkeypatch, fault, commits_before
):
    monkeypatch.setattr("actorkit.persistence.handling.entity.FULL_S", -1)
    system = await nodes.start(journal, shards=FEW_SHARDS)
    journal.script.extend([*[None] * commits_before, fault])
    texts = ["0", "1", "2", "nonsense", "3", "nonsense", "nonsense", "4", "5", "6"]
    await system.get(Parrot, "a").tell("b", texts)
    await asyncio.sleep(5)
    assert not journal.script
    assert await system.get(Parrot, "b").heard() == lines("a", numbers(7))


async def test_large_messages_travel_in_smaller_parties(nodes: Nodes, journal: ScriptedJournal) -> None:
    system = await nodes.start(journal)
    texts = [f"{number}" * 300_000 for number in range(8)]
    await asyncio.gather(*(system.get(Parrot, "a").tell("b", texts[first : first + 3]) for first in (0, 3, 6)))
    await spin_until(lambda: len(Parrot.tried) >= len(texts))
    await asyncio.sleep(20)
    assert [text for _, text, _ in Parrot.tried] == texts


async def test_messages_that_come_while_others_are_delivered_follow_at_once(
    nodes: Nodes, journal: ScriptedJournal
) -> None:
    system = await nodes.start(journal)
    a = system.get(Parrot, "a")
    for number in range(50):
        await a.tell("b", [f"{number}"])
        await turns(number % 5)
    began_s = asyncio.get_running_loop().time()
    await spin_until(lambda: len(Parrot.tried) == 50)
    assert asyncio.get_running_loop().time() - began_s < 1
    await hears(system, "b", lines("a", numbers(50)))


@pytest.mark.verifies("P9")
async def test_no_more_lanes_are_served_at_a_time_than_may_be(nodes: Nodes, journal: ScriptedJournal) -> None:
    system = await nodes.start(journal, deliveries_max=10)
    under_way: Counter[int] = Counter()
    Parrot.listening = lambda: under_way.update([system.relay.under_way])
    await asyncio.gather(*(system.get(Parrot, f"a{number}").tell(f"b{number}", ["1", "2"]) for number in range(200)))
    began_s = asyncio.get_running_loop().time()
    await spin_until(lambda: len(Parrot.tried) == 400)
    assert asyncio.get_running_loop().time() - began_s < 1
    assert max(under_way) == 10
    for number in range(200):
        assert await system.get(Parrot, f"b{number}").heard() == [f"a{number}: 1", f"a{number}: 2"]
    await asyncio.sleep(1)


async def test_a_message_with_nothing_before_it_waits_for_no_read_and_comes_once_though_a_read_finds_it(
    nodes: Nodes, journal: ScriptedJournal, monkeypatch: pytest.MonkeyPatch
) -> None:
    system = await nodes.start(journal)
    await system.get(Parrot, "b").heard()
    read_due, asked, handled, may_end = journal.inner.read_due, asyncio.Event(), asyncio.Event(), asyncio.Event()
    found: list[Due] = []

    async def slowly(shards: list[int], **how: Any) -> DuePage:
        asked.set()
        await handled.wait()
        page = await read_due(range(journal.inner.shards), **{**how, "until_us": 1 << 60})
        found.extend(page.items)
        await may_end.wait()
        return page

    monkeypatch.setattr(journal.inner, "read_due", slowly)
    await asked.wait()
    Parrot.listening = handled.set
    await system.get(Parrot, "a").tell("b", ["1"])
    await spin_until(lambda: system.relay.delivered == 1)
    assert len(found) == 1
    may_end.set()
    await hears(system, "b", ["a: 1"])
    assert len(Parrot.tried) == 1


async def test_a_message_that_is_sent_while_its_lane_is_read_follows_at_once(
    nodes: Nodes, journal: ScriptedJournal, monkeypatch: pytest.MonkeyPatch
) -> None:
    system = await nodes.start(journal)
    read_due, was_read, may_end = journal.inner.read_due, asyncio.Event(), asyncio.Event()

    async def slowly(shards: list[int], **how: Any) -> DuePage:
        page = await read_due(shards, **how)
        if page.items:
            was_read.set()
            await may_end.wait()
        return page

    monkeypatch.setattr(journal.inner, "read_due", slowly)
    await system.get(Parrot, "a").tell("b", ["1", "2"])
    await was_read.wait()
    await system.get(Parrot, "a").tell("b", ["3"])
    may_end.set()
    async with asyncio.timeout(1):
        await spin_until(lambda: system.relay.delivered == 3)


async def test_large_messages_follow_smaller_ones_at_once_and_few_are_under_way(
    nodes: Nodes, journal: ScriptedJournal, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("actorkit.sharding.outbox.relay._IN_PROGRESS_MAX_BYTES", 150_000)
    system = await nodes.start(journal)
    under_way: set[int] = set()
    Parrot.listening = lambda: under_way.add(system.relay.under_way)
    sizes = [(n, size) for n in range(5) for size in (100_000, 990_000)]
    await asyncio.gather(*(system.get(Parrot, "a").tell(f"b{n}", ["x" * size]) for n, size in sizes))
    async with asyncio.timeout(1):
        await spin_until(lambda: system.relay.delivered == 10)
    assert max(under_way) <= 2


async def test_messages_that_never_end_leave_room_for_reminders(nodes: Nodes, journal: ScriptedJournal) -> None:
    system = await nodes.start(journal, deliveries_max=4)
    under_way: set[int] = set()
    Parrot.listening = lambda: under_way.add(system.relay.under_way)
    await system.get(Parrot, "c").note("wake up", 0.05)
    for turn in range(100):
        await asyncio.gather(*(system.get(Parrot, f"a{n}").tell(f"b{turn}", ["1"]) for n in range(10)))
        await asyncio.sleep(0.001)
    assert await system.get(Parrot, "c").heard() == ["itself: wake up"]
    await spin_until(lambda: system.relay.delivered == 1_001)
    assert max(under_way) <= 4


@pytest.mark.verifies("P14")
async def test_a_message_whose_answer_is_lost_acts_once(nodes: Nodes, journal: ScriptedJournal) -> None:
    system = await nodes.start(journal)
    journal.script.extend([None, stored_without_answer])
    await system.get(Parrot, "a").tell("b", ["1", "2"])
    await hears(system, "b", ["a: 1", "a: 2"])


async def test_a_refused_message_is_listed_and_does_not_hold_up_the_next(
    nodes: Nodes, journal: ScriptedJournal
) -> None:
    system = await nodes.start(journal)
    with capture_logs() as lines:
        await system.get(Parrot, "a").tell("b", ["1", "nonsense", "2"])
        await hears(system, "b", ["a: 1", "a: 2"])
    [line] = [line for line in lines if line["event"] == "entity.message_refused"]
    assert (line["sender"], system.counters.messages_refused) == ("courier.parrot/a", 1)
    [refused] = await system.store.read_rejected(after=0, limit=10)
    assert (refused.sender, refused.target) == ("courier.parrot/a", "courier.parrot/b")
    assert b"that makes no sense" in refused.refusal


async def test_what_others_have_set_is_found_when_all_shards_are_looked_at(
    nodes: Nodes, journal: ScriptedJournal
) -> None:
    system = await nodes.start(journal, due_poll_s=10.0)
    await system.get(Parrot, "a").tell("b", ["nonsense"])
    await spin_until(lambda: Parrot.tried)
    await asyncio.sleep(1)
    [refused] = await system.store.read_rejected(after=0, limit=10)
    assert await system.store.retry_rejected(refused.id)
    await asyncio.sleep(10.1)
    assert len(Parrot.tried) == 2
    assert [again.id for again in await system.store.read_rejected(after=0, limit=10)] != [refused.id]


# --------------------------------------------------------------------------------------------------------- full lanes


async def test_counts_of_empty_lanes_do_not_keep_a_long_one_from_being_counted(
    nodes: Nodes, journal: ScriptedJournal, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("actorkit.sharding.outbox.relay._CHANNELS_MAX", 2)
    system = await nodes.start(journal, lane_max_messages=5)
    a = system.get(Parrot, "a")
    await system.served()
    # As is left of lanes whose last message was read before its sender heard that it is stored.
    for waiting in system.relay._backlogs.values():
        waiting.update({("x", "y"): 1, ("x", "z"): 1})
    await asyncio.sleep(system.settings.sharding.due_poll_s + 1)
    Parrot.deaf.add("b")
    for _ in range(5):
        await a.tell("b", ["text"])
        await turns()
    with pytest.raises(Overloaded):
        await a.tell("b", ["one more"])
    Parrot.deaf.clear()
    await spin_until(lambda: system.relay.delivered == 5)


async def test_a_lane_that_is_full_refuses_what_is_sent_and_no_other_does(
    nodes: Nodes, journal: ScriptedJournal
) -> None:
    system = await nodes.start(journal, lane_max_messages=5)
    a = system.get(Parrot, "a")
    Parrot.deaf.add("b")
    for number in range(5):
        await a.tell("b", [f"{number}"])
        await turns()
    with pytest.raises(Overloaded, match=r"courier.parrot/a.*courier.parrot/b") as full:
        await a.tell("b", ["one more"])
    assert (full.value.setting, full.value.limit) == ("ShardingSettings.lane_max_messages", 5)
    await a.tell("c", ["1"])
    await system.get(Parrot, "c").tell("b", ["1"])
    Parrot.deaf.clear()
    await spin_until(lambda: ("c", "1") in {(who, text) for who, text, _ in Parrot.tried})
    await asyncio.sleep(5)
    await a.tell("b", ["at last"])
    await asyncio.sleep(1)
    heard = await system.get(Parrot, "b").heard()
    assert [line for line in heard if line.startswith("a")] == lines("a", [*numbers(5), "at last"])


@pytest.mark.thorough
async def test_a_lane_whose_receiver_does_not_answer_is_bounded_too(nodes: Nodes, journal: ScriptedJournal) -> None:
    """Its first message is under way for 30 s, and then for as long again."""
    system = await nodes.start(journal, lane_max_messages=5, lease_s=100.0)
    a = system.get(Parrot, "a")
    await take_over(journal.inner, shard_of("courier.parrot/b", system.store.shards))
    for number in range(5):
        await a.tell("b", [f"{number}"])
        await asyncio.sleep(1)
    with pytest.raises(Overloaded):
        await a.tell("b", ["one more"])
    await asyncio.sleep(100)
    await hears(system, "b", lines("a", numbers(5)))


# ----------------------------------------------------------------------------------------------------------- reminders


@pytest.mark.slow
async def test_a_reminder_fires_once_at_its_time(nodes: Nodes, journal: ScriptedJournal) -> None:
    system = await nodes.start(journal, shards=FEW_SHARDS, passivate_after_s=10.0)
    a = system.get(Parrot, "a")
    await a.note("eat", 600)
    await asyncio.sleep(599)
    assert system.region.entities == 0, "nothing is in memory for what is to come"
    assert Parrot.tried == []
    await asyncio.sleep(1.1)
    assert len(Parrot.tried) == 1
    await hears(system, "a", ["itself: eat"])


async def test_a_reminder_that_was_due_during_an_outage_fires_once_and_at_once(
    nodes: Nodes, journal: ScriptedJournal
) -> None:
    async with nodes.running(journal) as system:
        await system.get(Parrot, "a").note("eat", 60)
    nodes.clock.wall_offset_us += 30 * 24 * 3600 * 1_000_000
    system = await nodes.start(journal)
    await asyncio.sleep(0.1)
    assert len(Parrot.tried) == 1
    await hears(system, "a", ["itself: eat"])


@pytest.mark.thorough
@pytest.mark.parametrize(("handler_us", "per_turn_max"), [(0, 256), (1_000, 10)])
async def test_many_due_reminders_leave_turns_of_the_loop_to_other_work(
    nodes: Nodes, journal: ScriptedJournal, handler_us: int, per_turn_max: int
) -> None:
    system = await nodes.start(journal)
    await asyncio.gather(*(system.get(Parrot, "a").note(f"n{number}", 1) for number in range(1_000)))
    fired_by_next_turn = {0}
    loop = asyncio.get_running_loop()

    def listen() -> None:
        nodes.clock.wall_offset_us += handler_us
        loop.call_soon(lambda: fired_by_next_turn.add(len(Parrot.tried)))

    Parrot.listening = listen
    await spin_until(lambda: system.relay.delivered == 1_000)
    assert len(Parrot.tried) == 1_000
    assert max(later - earlier for earlier, later in pairwise(sorted(fired_by_next_turn))) <= per_turn_max


@pytest.mark.thorough
async def test_a_reminder_that_is_replaced_while_it_waits_behind_others_is_not_tried(
    nodes: Nodes, journal: ScriptedJournal, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("actorkit.sharding.outbox.relay._SLICE_REMINDERS", 1)
    system = await nodes.start(journal)
    a = system.get(Parrot, "a")
    await asyncio.gather(*(a.note(f"n{number}", 100) for number in range(200)))
    await a.note("eat bread", 101)
    has_fired = asyncio.Event()
    Parrot.listening = has_fired.set
    nodes.clock.wall_offset_us += 200_000_000
    await has_fired.wait()
    assert system.relay.under_way == 201
    await a.note("eat cake", 1)
    await spin_until(lambda: Parrot.tried[-1][1] == "eat cake")
    assert [text for _, text, _ in Parrot.tried if text.startswith("eat")] == ["eat cake"]


@pytest.mark.thorough
@pytest.mark.parametrize("waiting", [0, 1])
async def test_many_due_reminders_pause_only_while_requests_wait_and_all_fire(
    nodes: Nodes, journal: ScriptedJournal, monkeypatch: pytest.MonkeyPatch, waiting: int
) -> None:
    system = await nodes.start(journal)
    await asyncio.gather(*(system.get(Parrot, "a").note(f"n{number}", 1) for number in range(1_000)))
    monkeypatch.setattr(type(system.region.shedder), "has_backlog", bool(waiting))
    await asyncio.sleep(2)
    assert system.relay.delivered == 1_000
    has_paused = Parrot.tried[-1][2] - Parrot.tried[0][2] > 0.1
    assert has_paused == bool(waiting)


@pytest.mark.thorough
async def test_reminders_that_store_much_wait_for_the_journal(nodes: Nodes, journal: ScriptedJournal) -> None:
    system = await nodes.start(journal, append_timeout_s=100.0)
    await asyncio.gather(*(system.get(Parrot, "a").note(f"n{number} {'x' * 1_000}", 1) for number in range(1_000)))
    journal.hold()
    await asyncio.sleep(2)
    assert 0 < len(Parrot.tried) < 500
    journal.let_go()
    await until(lambda: system.relay.delivered == 1_000)


@pytest.mark.thorough
async def test_reminders_with_many_small_events_wait_for_the_journal(nodes: Nodes, journal: ScriptedJournal) -> None:
    system = await nodes.start(journal, append_timeout_s=100.0)
    await asyncio.gather(*(system.get(Parrot, "a").chatter_later(f"n{number}", 10) for number in range(1_000)))
    journal.hold()
    await asyncio.sleep(2)
    assert 0 < len(Parrot.tried) < 700
    journal.let_go()
    await until(lambda: system.relay.delivered == 1_000)


@pytest.mark.thorough
@pytest.mark.parametrize(("reminders", "other_bytes"), [(3_000, 0), (500, 100_000)])
async def test_reminders_that_store_little_do_not_wait_for_the_journal(
    nodes: Nodes, journal: ScriptedJournal, reminders: int, other_bytes: int
) -> None:
    system = await nodes.start(journal, append_timeout_s=100.0)
    await asyncio.gather(*(system.get(Parrot, "a").note(f"n{number}", 1) for number in range(reminders)))
    journal.hold()
    others = []
    for _ in range(4):
        others.append(asyncio.ensure_future(system.get(Parrot, "b").hear("somebody", "x" * other_bytes)))
        await asyncio.sleep(0.1)
    await asyncio.sleep(2)
    fired = len(Parrot.tried) - len(others)
    journal.let_go()
    await asyncio.gather(*others)
    await until(lambda: system.relay.delivered == reminders)
    assert fired == reminders


@pytest.mark.thorough
@pytest.mark.parametrize("is_costly", [False, True])
async def test_many_due_reminders_build_no_queue_in_front_of_their_entitys_other_calls(
    nodes: Nodes, journal: ScriptedJournal, monkeypatch: pytest.MonkeyPatch, is_costly: bool
) -> None:
    if is_costly:
        # Costly calls use up the entity's time for one iteration after a few.
        monkeypatch.setattr("actorkit.persistence.handling.entity._CALLS_AT_ONCE", 3)
    system = await nodes.start(journal)
    await asyncio.gather(*(system.get(Parrot, "a").note(f"n{number}", 1) for number in range(1_000)))
    entity = system.region.memory.here[PersistenceId("courier.parrot", "a")]
    queue_lengths: list[int] = []

    def listen() -> None:
        if not queue_lengths:
            # A busy node opens such a queue for each command of the application.
            entity.waiting = deque()
            asyncio.get_running_loop().call_soon(entity.handle_waiting)
        queue_lengths.append(len(entity.waiting or ()))

    Parrot.listening = listen
    await spin_until(lambda: system.relay.delivered == 1_000)
    assert 0 < max(queue_lengths) < 100


@pytest.mark.thorough
async def test_slow_calls_leave_reminders_a_share_of_the_time(
    nodes: Nodes, journal: ScriptedJournal, monkeypatch: pytest.MonkeyPatch
) -> None:
    system = await nodes.start(journal)
    await asyncio.gather(*(system.get(Parrot, "a").note(f"n{number}", 1) for number in range(200)))
    monkeypatch.setattr(type(system.region.shedder), "has_backlog", True)

    def work_for_a_millisecond() -> None:
        nodes.clock.wall_offset_us += 1_000

    Parrot.listening = work_for_a_millisecond
    await until(lambda: system.relay.delivered == 200)
    assert Parrot.tried[-1][2] - Parrot.tried[0][2] < 6 * 0.2


@pytest.mark.thorough
async def test_many_due_reminders_are_read_in_large_pages(
    nodes: Nodes, journal: ScriptedJournal, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("actorkit.sharding.outbox.relay._SLICE_REMINDERS", 2)
    system = await nodes.start(journal, deliveries_max=100)
    await asyncio.gather(*(system.get(Parrot, "a").note(f"n{number}", 1) for number in range(500)))
    monkeypatch.setattr(type(system.region.shedder), "has_backlog", True)
    read_due = journal.inner.read_due
    limits: list[int] = []

    async def read_slowly(*args: Any, **named: Any) -> DuePage:
        limits.append(named["limit"])
        await asyncio.sleep(0.05)
        return await read_due(*args, **named)

    monkeypatch.setattr(journal.inner, "read_due", read_slowly)
    await until(lambda: system.relay.delivered == 500)
    assert 5 <= len(limits) <= 15


async def test_a_reminder_that_fails_is_tried_again_later(nodes: Nodes, journal: ScriptedJournal) -> None:
    system = await nodes.start(journal)
    Parrot.deaf.add("a")
    began_s = nodes.clock.wall_us() / 1e6
    await system.get(Parrot, "a").note("eat", 10)
    await asyncio.sleep(14)
    assert [at_s - began_s for _, _, at_s in Parrot.tried] == pytest.approx([10, 11, 13], abs=0.1)
    Parrot.deaf.clear()
    await hears(system, "a", ["itself: eat"])


@pytest.mark.thorough
@pytest.mark.verifies("P14")
@pytest.mark.parametrize("how", ["moved", "forgotten"])
async def test_a_reminder_that_is_moved_or_forgotten_as_it_fires_never_acts(
    nodes: Nodes, journal: ScriptedJournal, how: str
) -> None:
    """What moves it is on its way to the journal, which still has it as due."""
    system = await nodes.start(journal, append_timeout_s=100.0)
    a = system.get(Parrot, "a")
    await a.note("eat bread", 10)
    await asyncio.sleep(9.9)
    journal.hold()
    changed = asyncio.ensure_future(a.note("eat cake", 20) if how == "moved" else a.forget_about("eat"))
    await asyncio.sleep(1)
    assert [text for _, text, _ in Parrot.tried] == ["eat bread"]
    journal.let_go()
    await changed
    await asyncio.sleep(10)
    assert await a.heard() == []
    await hears(system, "a", ["itself: eat cake"] if how == "moved" else [])


async def test_a_reminder_that_sets_itself_again_goes_on(nodes: Nodes, journal: ScriptedJournal) -> None:
    """Also where it comes due again before anybody has noticed that it has fired."""
    system = await nodes.start(journal)
    a = system.get(Parrot, "a")
    again = [0.0, 0.0, 0.001, 1.0]

    def listen() -> None:
        if again:
            loop = asyncio.get_running_loop()
            after_s = again.pop()
            tasks.append(loop.create_task(a.note(f"eat {len(again)}", after_s)))

    tasks: list[asyncio.Task[None]] = []
    Parrot.listening = listen
    await a.note("eat", 1)
    await spin_until(lambda: len(Parrot.tried) == 5)
    assert Parrot.tried[-1][2] - Parrot.tried[0][2] < 1.5
    await asyncio.gather(*tasks)
    await hears(system, "a", ["itself: eat", "itself: eat 3", "itself: eat 2", "itself: eat 1", "itself: eat 0"])


async def test_to_be_reminded_of_somebody_elses_command_is_to_send_it_then(
    nodes: Nodes, journal: ScriptedJournal
) -> None:
    system = await nodes.start(journal)
    Parrot.deaf.add("b")
    await system.get(Parrot, "a").note("b: eat", 10)
    await asyncio.sleep(9.9)
    assert Parrot.tried == []
    await asyncio.sleep(5)
    assert len(Parrot.tried) == 3
    Parrot.deaf.clear()
    await hears(system, "b", ["a: eat"])


async def test_nothing_is_begun_while_the_node_stops(nodes: Nodes) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal, drain_timeout_s=10, append_timeout_s=100.0, deadline_default_s=60)
    await system.get(Parrot, "a").note("eat", 5)
    journal.hold()
    call = asyncio.ensure_future(system.get(Parrot, "a").tell("b", ["1"]))
    await spin_until(lambda: journal.held == 2)
    stop = asyncio.create_task(system.stop())
    await asyncio.sleep(6)
    journal.let_go()
    await call
    await stop
    assert Parrot.tried == []


# ------------------------------------------------------------------------------------------------------------- clusters


PAIRS = 8
NODES = NodeSettings(entities=[Parrot], system=SystemSettings(sharding=tuned(ShardingSettings, redelivery_max_s=4.0)))


async def talk(cluster: SimulatedCluster, id: int, rounds: int) -> None:
    """Tells somebody two things at a time, and what was not answered again."""
    tell = cluster.client(f"{id}").get(Parrot, f"a{id}").tell
    for number in range(rounds):
        keyed = tell.options(idempotency_key=f"{number}")
        await cluster.surely(partial(keyed, f"b{id}", [f"{number}", f"{number}+"]))
        await asyncio.sleep(0.05)


async def all_is_heard(cluster: SimulatedCluster, rounds: int) -> None:
    expected = [text for number in range(rounds) for text in (f"{number}", f"{number}+")]
    for id in range(PAIRS):
        heard, until_s = cluster.get(Parrot, f"b{id}").heard, cluster.world.loop.now_s + 30
        while len(await cluster.surely(heard)) < len(expected) and cluster.world.loop.now_s < until_s:
            await asyncio.sleep(0.1)
        assert await cluster.surely(heard) == lines(f"a{id}", expected)


def in_a_cluster(seed: int, nodes: int, story: Callable[[SimulatedCluster], Awaitable[None]]) -> None:
    world = World(seed, NODES, nodes=nodes)
    world.allow_errors(r"entity.handler_failed .*handler=hear")

    async def run(world: World) -> None:
        await formed(world)
        await story(SimulatedCluster(world))

    world.run(run)
    assert not world.findings(), world.report()


@pytest.mark.thorough
@pytest.mark.parametrize(
    "fault", slow_after(2, ["crash", "partition", "member_partition", "leave", "pause", "lost_messages"])
)
def test_shards_of_senders_and_receivers_get_new_owners(fault: str) -> None:
    async def story(cluster: SimulatedCluster) -> None:
        talking = asyncio.gather(*(talk(cluster, id, 30) for id in range(PAIRS)))
        await asyncio.sleep(0.5)
        Parrot.deaf.update(f"b{id}" for id in range(0, PAIRS, 2))
        await asyncio.sleep(0.5)
        cluster.begin(fault, "node-1")
        await asyncio.sleep(8)
        Parrot.deaf.clear()
        await cluster.heal()
        await talking
        await all_is_heard(cluster, 30)

    in_a_cluster(1, 3, story)


@pytest.mark.thorough
def test_reminders_that_wait_for_a_slice_are_left_to_the_shards_next_owner(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("actorkit.sharding.outbox.relay._SLICE_REMINDERS", 1)
    monkeypatch.setattr("actorkit.persistence.overload.shedding.LoadShedder.has_backlog", True)

    async def story(cluster: SimulatedCluster) -> None:
        async def note(system: ActorSystem) -> None:
            await asyncio.gather(*(system.get(Parrot, f"a{n % 20}").note(f"n{n}", 1) for n in range(300)))

        await cluster.on("node-2", note)
        await until(lambda: Parrot.tried)
        cluster.begin("leave", "node-1")
        await until(lambda: len({text for _, text, _ in Parrot.tried}) == 300)
        await cluster.heal()
        assert len(Parrot.tried) == 300

    in_a_cluster(1, 3, story)


@pytest.mark.verifies("P14")
@pytest.mark.parametrize("step", slow_after(2, [*range(0, 400, 40), *range(20, 400, 40)], long_after=10))
def test_a_node_may_be_lost_between_any_two_steps(step: int) -> None:
    async def story(cluster: SimulatedCluster) -> None:
        cluster.begin("crash_at_step", "node-1", intensity=step / 400)
        talking = asyncio.gather(*(talk(cluster, id, 3) for id in range(PAIRS)))
        await asyncio.sleep(2)
        await cluster.heal()
        await talking
        await all_is_heard(cluster, 3)

    in_a_cluster(step, 2, story)
