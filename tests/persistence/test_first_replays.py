"""After a change of code, a history is replayed once, and each of two releases keeps its last snapshot."""

import asyncio
import calendar
import logging
import queue
from decimal import ROUND_HALF_UP, Decimal, getcontext
from functools import cache
from random import Random

import msgspec
import pytest
from structlog.testing import capture_logs

from actorkit import Event, PersistentActor, State, SystemSettings, applies, command, field, published, query
from actorkit.errors import JournalUnavailable
from actorkit.journal.memory import MemoryJournal
from actorkit.persistence.recovering import first_replays, snapshot_audit
from actorkit.persistence.recovering.snapshots import SnapshotBody
from actorkit.persistence.settings import PersistenceSettings
from tests.support.tuning import tuned
from tests.support.waiting import until

SETTINGS = SystemSettings(persistence=tuned(PersistenceSettings, snapshot_every_events=200, recovery_page_events=500))
STREAM = "replayed-ledger/a"
SMALL = 300
LARGE = 6_000
APPLIED = logging.Filter()
"""Holds the count. No identity looks into the objects of ``logging``."""
TARIFF = {"fee": 0}
FEES = {"day": 0}
OUTSIDE = queue.Queue()
"""A library's object, whose contents no identity sees."""


@cache
def get_tariff():
    return {"fee": 0}


LATE_SETTINGS = {
    "a variable": (lambda: TARIFF["fee"], lambda patch: patch.setitem(TARIFF, "fee", 5)),
    "a table": (lambda: sum(FEES.values()), lambda patch: patch.setitem(FEES, "night", 5)),
    "a library's object": (lambda: OUTSIDE.maxsize, lambda patch: patch.setattr(OUTSIDE, "maxsize", 5)),
    "a library's function": (
        lambda: len(calendar.weekheader(1).partition("M")[0]) // 2,
        lambda patch: patch.setattr(calendar.c, "firstweekday", calendar.WEDNESDAY),
    ),
    "a cached getter": (lambda: get_tariff()["fee"], lambda patch: patch.setitem(get_tariff(), "fee", 5)),
    "the rounding": (
        lambda: int(Decimal("4.5").quantize(1)),
        lambda patch: patch.setattr(getcontext(), "rounding", ROUND_HALF_UP),
    ),
}
"""How a state reads its fee, and how the program sets that fee to 5."""


class Posted(Event, name="replayed-posted"):
    pass


def release(rate, *, has_view=True, check=lambda state: None, fee=lambda: 0):
    class Entries(State):
        amounts: list[int] = field(default_factory=list)

        def __post_init__(self):
            check(self)

        @applies(Posted)
        def posted(self, event: Posted) -> None:
            APPLIED.events += 1
            self.amounts.append(rate + fee())

    class Ledger(PersistentActor[Entries, Posted], name="replayed-ledger"):
        @command
        def post(self, times: int) -> None:
            self.emit(*[Posted()] * times)

        @command
        def close(self) -> None:
            self.delete()

        @query
        def total(self) -> int:
            return sum(self.state.amounts)

        if has_view:

            @published
            def shown(self) -> int:
                return sum(self.state.amounts)

    return Ledger


class SlowJournal(MemoryJournal):
    async def read_events(self, stream, **limits):
        await asyncio.sleep(0.05)
        return await super().read_events(stream, **limits)


class Service:
    """One node that is restarted with other code."""

    def __init__(self, systems):
        self._systems = systems
        self.journal = SlowJournal()
        self.system = None

    async def deploy(self, cls, *posts):
        if self.system is not None:
            await asyncio.sleep(3)
            await self.system.stop()
        APPLIED.events = 0
        self.system = await self._systems(cls, journal=self.journal, settings=SETTINGS)
        ledger = self.system.get(cls, "a")
        for times in posts:
            await ledger.post(times)
            await asyncio.sleep(2)
        return ledger

    def replay(self, cls, stream=STREAM):
        return self.system.region.services.replays.recover(cls.entity_type, stream, page_events=500)


@pytest.fixture
def service(actor_system, monkeypatch):
    # The audit replays its samples on purpose.
    monkeypatch.setattr(snapshot_audit.SnapshotAudit, "note", lambda *_: None)
    monkeypatch.setattr("actorkit.ActorSystem.__awaits_views__", False)  # So a test can act during the first replay.
    return Service(actor_system)


@pytest.mark.parametrize(
    ("events", "has_view", "later"), [(SMALL, False, 0), (SMALL, False, 5), (SMALL, True, 0), (LARGE, True, 5)]
)
async def test_a_change_of_code_replays_a_history_once(service, events, has_view, later):
    old = release(1, has_view=has_view)
    new = release(2, has_view=has_view)
    await service.deploy(old, events - later, later)
    with capture_logs() as lines:
        ledger = await service.deploy(new)
        await asyncio.sleep(0.2)
        assert await ledger.total() == 2 * events
        await asyncio.sleep(10)
        assert events <= APPLIED.events <= events + 1
        for cls, total in (old, events), (new, 2 * events):
            ledger = await service.deploy(cls)
            assert await ledger.total() == total
            assert APPLIED.events <= 10
    assert [line["event"] for line in lines].count("entity.snapshot_ignored") == 1


@pytest.mark.thorough
async def test_a_call_that_starts_the_replay_of_a_large_state_does_not_wait_for_its_snapshot(service):
    await service.deploy(release(1), LARGE, 1)
    ledger = await service.deploy(release(2, has_view=False))
    assert await ledger.total() == 2 * (LARGE + 1)
    assert service.system.snapshots.saved == 0
    await asyncio.sleep(10)
    assert service.system.snapshots.saved == 1
    assert APPLIED.events == 2 * (LARGE + 1)


@pytest.mark.thorough
async def test_a_call_and_a_second_replay_wait_for_the_first(service):
    new = release(2, has_view=False)
    await service.deploy(release(1), LARGE, 1)
    ledger = await service.deploy(new)
    replays = asyncio.gather(service.replay(new), service.replay(new))
    await asyncio.sleep(0.1)
    assert await ledger.total() == 2 * (LARGE + 1)
    await replays
    await asyncio.sleep(10)
    assert APPLIED.events == LARGE + 1


@pytest.mark.thorough
@pytest.mark.parametrize(("within_s", "replays"), [(20, 1), (0.5, 2)])
async def test_a_warm_up_stores_its_state_unless_the_hand_off_is_near(service, within_s, replays):
    new = release(2, has_view=False)
    await service.deploy(release(1), LARGE, 1)
    ledger = await service.deploy(new)
    await service.system.region.memory.warm_states.load(new.entity_type, STREAM, 1, within_s).wait()
    assert await ledger.total() == 2 * (LARGE + 1)
    assert APPLIED.events == LARGE + 1
    await asyncio.sleep(10)
    assert APPLIED.events == replays * (LARGE + 1)


@pytest.mark.thorough
@pytest.mark.parametrize("has_view", [False, True])
async def test_each_release_can_be_rolled_back_without_a_replay(service, sim_seed, has_view):
    random = Random(sim_seed)
    events = 2_000
    old = release(1, has_view=has_view)
    await service.deploy(old, events)
    for rate in range(2, 7):
        new = release(rate, has_view=has_view)
        posts = random.choice([[], [], [1], [200] * 3])
        events += sum(posts)
        assert await (await service.deploy(new, *posts)).total() == rate * events
        for cls, total in (old, (rate - 1) * events), (new, rate * events):
            assert await (await service.deploy(cls)).total() == total
            assert APPLIED.events < 2_000
        # The new release is the last to write.
        await service.deploy(new, 200)
        events += 200
        assert len(await service.journal.load_snapshots(STREAM, limit=9)) <= 3
        old = new


@pytest.mark.thorough
async def test_a_replay_pauses_between_two_commands(service):
    await service.deploy(release(1), 196, 2, 2)
    await service.deploy(release(2), 0)
    assert [each.sequence for each in await service.journal.load_snapshots(STREAM)] == [200, 198]


@pytest.mark.thorough
async def test_a_state_that_its_encoding_has_changed_is_not_used(service):
    def shorten(state):
        del state.amounts[10:]

    new = release(2, check=shorten)
    await service.deploy(release(1), LARGE, 1)
    ledger = await service.deploy(new)
    await asyncio.sleep(5)
    assert service.system.view(new.shown).get("a").value == 2 * (LARGE + 1)
    assert await ledger.total() == 2 * (LARGE + 1)


@pytest.mark.thorough
async def test_a_snapshot_that_cannot_be_stored_fails_no_view(service, monkeypatch):
    async def fail(snapshot, *, keep):
        raise JournalUnavailable("The disk is full.")

    new = release(2)
    await service.deploy(release(1), SMALL)
    monkeypatch.setattr(service.journal, "save_snapshot", fail)
    await service.deploy(new)
    await asyncio.sleep(2)
    assert service.system.view(new.shown).get("a").value == 2 * SMALL
    assert APPLIED.events == SMALL


@pytest.mark.thorough
async def test_no_snapshot_outlives_a_deletion_by_the_owner(service, monkeypatch):
    ledger = await service.deploy(release(1, has_view=False), SMALL, 1)
    save = service.journal.save_snapshot

    async def save_late(snapshot, *, keep):
        await ledger.close()
        await save(snapshot, keep=keep)

    monkeypatch.setattr(service.journal, "save_snapshot", save_late)
    await service.replay(release(2))
    assert await service.journal.load_snapshots(STREAM) == []


@pytest.mark.thorough
@pytest.mark.parametrize("setting", LATE_SETTINGS)
async def test_a_replay_is_not_kept_if_the_program_has_set_a_value_meanwhile(service, monkeypatch, setting):
    fee, load = LATE_SETTINGS[setting]
    await service.deploy(release(1), LARGE, 1)
    ledger = await service.deploy(release(2, fee=fee))
    await until(lambda: APPLIED.events)
    assert APPLIED.events < LARGE
    load(monkeypatch)
    assert await ledger.total() == 7 * (LARGE + 1)


@pytest.mark.thorough
@pytest.mark.parametrize("starts", [1, 2])
@pytest.mark.parametrize("setting", LATE_SETTINGS)
async def test_no_call_uses_a_replay_from_before_the_program_has_set_its_values(service, monkeypatch, setting, starts):
    fee, load = LATE_SETTINGS[setting]
    new = release(2, fee=fee)
    ledger = await service.deploy(release(1), SMALL, 1)
    for _ in range(starts):
        ledger = await service.deploy(new)
    await asyncio.sleep(2)
    load(monkeypatch)
    assert await ledger.total() == 7 * (SMALL + 1)
    await asyncio.sleep(5)
    assert service.system.view(new.shown).get("a").value == 7 * (SMALL + 1)
    ledger = await service.deploy(new)
    assert await ledger.total() == 7 * (SMALL + 1)
    assert APPLIED.events <= 10


@pytest.mark.thorough
async def test_a_replay_is_kept_if_the_rounding_was_set_before_the_start(service, monkeypatch):
    fee, load = LATE_SETTINGS["the rounding"]
    load(monkeypatch)
    await service.deploy(release(1), SMALL, 1)
    ledger = await service.deploy(release(2, fee=fee))
    await asyncio.sleep(2)
    assert await ledger.total() == 7 * (SMALL + 1)
    assert APPLIED.events <= SMALL + 2


@pytest.mark.thorough
async def test_a_late_rounding_leaves_a_view_fit_for_its_checkpoint(service, monkeypatch):
    cls = release(1)
    await service.deploy(cls)
    monkeypatch.setattr(getcontext(), "rounding", ROUND_HALF_UP)
    assert cls.entity_type.code.has_changed_values()
    assert not cls.entity_type.published["shown"].code.has_changed()


@pytest.mark.thorough
async def test_only_the_snapshot_of_an_early_replay_has_a_format_that_earlier_releases_skip(service):
    await service.deploy(release(1), SMALL, 1)
    await service.deploy(release(2))
    await asyncio.sleep(2)
    stored = await service.journal.load_snapshots(STREAM)
    bodies = [msgspec.msgpack.decode(each.payload[16:], type=SnapshotBody) for each in stored]
    assert {each.has_start_values: each.format for each in bodies} == {False: 1, True: 2}


@pytest.mark.thorough
async def test_a_node_that_has_stored_many_replays_stores_only_long_ones(service, monkeypatch):
    monkeypatch.setattr(first_replays, "_ATTEMPTS_MAX", 1)
    monkeypatch.setattr(first_replays, "_LONG_EVENTS", 2 * SMALL)
    old = release(1, has_view=False)
    new = release(2, has_view=False)
    events = {"first": SMALL, "short": SMALL, "long": 2 * SMALL}
    await service.deploy(old)
    for id, times in events.items():
        await service.system.get(old, id).post(times)
    await service.deploy(new)
    counts = {}
    for id in events:
        stream = f"replayed-ledger/{id}"
        await service.replay(new, stream)
        counts[id] = len(await service.journal.load_snapshots(stream))
    assert counts == {"first": 2, "short": 1, "long": 2}
