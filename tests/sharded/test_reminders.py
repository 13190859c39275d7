"""The durable reminders of a stored actor."""

import asyncio
from datetime import UTC, datetime, timedelta
from itertools import count
from operator import methodcaller
from random import Random

import pytest

import actorkit
from actorkit import ActorSystem, CallError, Rejected, ShardedActor, State, StateActor, SystemSettings, command, query
from actorkit._node.admin.messages import pending_calls, rejected_messages
from actorkit.errors import ActorFailed
from actorkit.journal.engine.checks import INT64_MAX
from actorkit.journal.memory import MemoryJournal
from actorkit.sharding.settings import ShardingSettings
from tests.persistence.kit import LoopClock, outcome
from tests.sharded.actors import IDLE_S, hooks
from tests.sharded.clusters import NODES
from tests.sharded.rooms import Guests, Room
from tests.sharded.stored_rooms import stored_ids
from tests.support.tiers import slow_after
from tests.support.tuning import tuned

SOON = timedelta(seconds=1)


async def items_after(seconds, room):
    await asyncio.sleep(seconds)
    return (await room.read()).items


async def pending(system):
    return [each.name for each in await pending_calls(system.store, "Room.state/r", limit=10)]


def remind_of_hook(actor):
    actor.remind("a", actor.do("ring"), after=SOON)


async def run_as_reminder(system, hook):
    hooks.update(set=remind_of_hook, ring=hook)
    await system.get(Room, "r").do("set")
    return system.get(Room, "r")


async def test_a_reminder_outlasts_its_node_and_starts_the_actor():
    """The cancelled one is https://github.com/dapr/dapr/issues/2705."""
    journal = MemoryJournal()
    clock = LoopClock()
    async with ActorSystem(journal, clock=clock) as system:
        room = system.get(Room, "r")
        await room.add_later("replaced", 1, 10)
        await room.add_later("replaced", 2, 20)
        await room.add_later("cancelled", 3, 10)
        await room.cancel("cancelled")
    async with ActorSystem(journal, clock=clock) as system:
        await asyncio.sleep(15)
        assert await pending(system) == ["replaced"]
        await asyncio.sleep(6)
        assert await pending(system) == []
        assert await system.get(Room, "r").add(4) == [2, 4]


@pytest.mark.parametrize("saves", [False, True])
async def test_a_reminder_sets_itself_again_and_cancels_itself(system, saves):
    """https://github.com/dapr/dapr/issues/1867, https://github.com/dapr/dapr/issues/6666"""

    async def tick(actor):
        actor.state.items.append(1)
        remind_of_hook(actor)
        if len(actor.state.items) == 3:
            actor.forget("a")
        if saves:
            await actor.save()

    room = await run_as_reminder(system, tick)
    assert await items_after(3.5, room) == [1, 1, 1]
    assert await pending(system) == []


@pytest.mark.parametrize(
    ("change", "items"),
    [
        (lambda actor: actor.forget("a"), []),
        (lambda actor: super(Room, actor).delete(), []),
        (lambda actor: actor.remind("a", actor.add(2), at=datetime(1970, 1, 1, tzinfo=UTC)), [2]),
    ],
)
async def test_a_reminder_that_is_changed_while_it_waits_in_the_mailbox_does_not_run(system, change, items):
    hooks.update(wait=lambda _: asyncio.sleep(2), change=change)
    room = system.get(Room, "r")
    await room.add_later("a", 1, 1)
    await asyncio.gather(room.do.begin("wait"), room.do.begin("change"))
    assert await items_after(5, room) == items
    assert await pending(system) == []


async def test_a_deletion_by_a_reminder_cancels_the_others_and_lasts(system):
    hooks["stopped"] = lambda actor: actor.forget("b")
    for _ in range(2):
        await system.get(Room, "r").add_later("b", 1, 5)
        await run_as_reminder(system, lambda actor: super(Room, actor).delete())
        await asyncio.sleep(IDLE_S + 5)
        assert await stored_ids(system) == []


async def test_a_failed_handler_loses_only_its_own_changes_to_reminders(system):
    def fail(actor):
        actor.forget("a")
        actor.remind("b", actor.add(2), after=SOON)
        raise ValueError("broken")

    hooks.update(set=lambda actor: actor.remind("a", actor.add(1), after=SOON), fail=fail)
    room = system.get(Room, "r")
    await asyncio.gather(room.do.begin("set"), outcome(room.do.begin("fail")))
    assert await items_after(5, room) == [1]


@pytest.mark.parametrize("hook", ["started", "stopped"])
async def test_a_hook_sets_a_reminder(system, hook):
    hooks[hook] = lambda actor: actor.remind("a", actor.add(1), after=SOON)
    room = system.get(Room, "r")
    await room.read()
    await asyncio.sleep(IDLE_S + 0.5)
    hooks.clear()
    assert await items_after(3, room) == [1]


@pytest.mark.parametrize("saves", [False, True])
async def test_a_start_does_not_displace_the_reminder_that_caused_it(system, saves):
    """https://github.com/dotnet/orleans/issues/7956"""

    async def started(actor):
        actor.remind("a", actor.add(1), after=timedelta(seconds=IDLE_S + 2))
        if saves:
            await actor.save()

    hooks["started"] = started
    room = system.get(Room, "r")
    await room.read()
    assert await items_after(2 * IDLE_S + 5, room) == [1, 1]
    assert await pending(system) == ["a"]


async def test_a_start_that_repeats_a_due_time_causes_no_second_run(system):
    def started(actor):
        if not times:
            times.append(datetime.fromtimestamp(actor.clock.wall_us() / 1e6 + IDLE_S + 2, UTC))
        actor.remind("a", actor.add(1), at=times[0])

    times = []
    hooks["started"] = started
    room = system.get(Room, "r")
    await room.read()
    assert await items_after(IDLE_S + 4, room) == [1]


async def test_a_burst_shares_its_reads(system, monkeypatch):
    async def read_slowly(reminders):
        reads.append(len(reminders))
        await asyncio.sleep(0.1)
        return await read(reminders)

    reads = []
    read = system.store.unacknowledged
    monkeypatch.setattr(system.store, "unacknowledged", read_slowly)
    rooms = [system.get(Room, str(number)) for number in range(50)]
    await asyncio.gather(*(room.add_later("a", 1, 1) for room in rooms))
    assert await asyncio.gather(*(items_after(2, room) for room in rooms)) == 50 * [[1]]
    assert 0 < len(reads) <= 3


async def test_a_superseded_instance_sets_none(system):
    room = system.get(Room, "r")
    await room.add(1)
    await system.get(Room.__state_actor__, "r").load()
    with pytest.raises(ActorFailed, match="a newer instance"):
        await room.add_later("a", 2, 1)
    assert await items_after(5, room) == [1]


async def test_a_command_that_outlasts_the_deliverys_deadline_runs_once():
    settings = SystemSettings(sharding=tuned(ShardingSettings, delivery_deadline_s=15))
    async with ActorSystem(shards=1, clock=LoopClock(), settings=settings) as system:
        room = await run_as_reminder(system, lambda actor: actor.state.items.append(1) or asyncio.sleep(45))
        assert await items_after(100, room) == [1]


async def test_a_slow_commands_rejection_ends_its_reminder(system):
    async def reject(_):
        await asyncio.sleep(45)
        raise Rejected("no")

    await run_as_reminder(system, reject)
    await asyncio.sleep(47)
    assert await pending(system) == []


async def test_the_command_has_the_context_of_the_call_that_set_it(system):
    found = []
    with actorkit.context(user="ann"):
        await run_as_reminder(system, lambda _: found.append(actorkit.current_context()))
    await asyncio.sleep(2)
    assert found == [{"user": "ann"}]


@pytest.mark.parametrize(("error", "count"), [(Rejected("broken"), 1), (ValueError("broken"), 16)])
async def test_a_command_that_keeps_failing_is_listed_and_can_be_retried(error, count):
    tries = []

    def fail(_):
        tries.append(1)
        raise error

    settings = SystemSettings(sharding=tuned(ShardingSettings, redelivery_max_s=1))
    async with ActorSystem(shards=1, clock=LoopClock(), settings=settings) as system:
        room = await run_as_reminder(system, fail)
        await asyncio.sleep(20)
        assert len(tries) == count
        (letter,) = [each async for each in rejected_messages(system.store)]
        assert "broken" in letter.reason
        hooks["ring"] = lambda actor: actor.state.items.append(1)
        await system.store.retry_rejected(letter.id)
        assert await items_after(11, room) == [1]
        assert await pending(system) == []


@pytest.mark.thorough
async def test_an_actor_that_cannot_start_does_not_use_up_the_tries(system):
    await system.get(Room, "r").add_later("a", 1, IDLE_S + 1)
    hooks["started"] = lambda _: 1 / 0
    await asyncio.sleep(IDLE_S + 200)
    (reminder,) = await pending_calls(system.store, "Room.state/r", limit=10)
    assert reminder.failures == 4
    hooks.clear()
    assert await items_after(60, system.get(Room, "r")) == [1]


@pytest.mark.filterwarnings("ignore:.* was never awaited")
@pytest.mark.parametrize(
    ("mistake", "named"),
    [
        (lambda actor: actor.remind("a", actor.add, after=SOON), "its own command"),
        (lambda actor: actor.remind("a", actor.read(), after=SOON), "its own command"),
        (lambda actor: actor.remind("a", actor.system.get(Room, "other").add(1), after=SOON), "its own command"),
        (lambda actor: actor.remind("a", actor.add(1), after=5), "timedelta"),
        (lambda actor: actor.remind("a", actor.add(1), after=timedelta(days=150_000_000)), "too far"),
        (lambda actor: actor.remind("a", actor.do("x" * 400_000), after=SOON), "400,000"),
    ],
)
async def test_a_mistake_fails_only_its_handler(system, mistake, named):
    hooks["mistake"] = mistake
    with pytest.raises(ActorFailed, match=named):
        await system.get(Room, "r").do("mistake")
    assert await system.get(Room, "r").add(1) == [1]


class Memory:
    @command
    def remind(self) -> str:
        return self.forget()

    def forget(self):
        return "mixin"


class Assistant(ShardedActor[Guests], Memory):
    def forget(self):
        return f"own, {super().forget()}"


class Proxy(ShardedActor[Guests]):
    def __getattr__(self, name):
        return getattr(Memory(), name)

    @command
    def clear(self) -> str:
        return self.forget()


async def test_a_class_keeps_its_own_remind_and_forget(system):
    assert await system.get(Assistant, "a").remind() == "own, mixin"
    assert await system.get(Proxy, "a").clear() == "mixin"


@pytest.mark.slow
@pytest.mark.parametrize("seed", slow_after(0, range(24), long_after=1))
async def test_under_faults_each_saved_reminder_runs_and_no_cancelled_one(simulated_cluster, seed):
    async def succeeds(id, work):
        end = await outcome(cluster.on("node-1", lambda system: work(system.get(Room, id))))
        return not isinstance(end, CallError)

    async def keep_setting(id):
        expected = set()
        cancelled = set()
        for item in range(1, 25):
            name = str(item)
            began_s = loop.time()
            await succeeds(id, methodcaller("add_later", name, -item, 20))
            if random.random() < 0.3:
                is_changed = await succeeds(id, methodcaller("cancel", name))
            else:
                is_changed = await succeeds(id, methodcaller("add_later", name, item, random.uniform(0, 5)))
                if is_changed:
                    expected.add(item)
            if is_changed and loop.time() < began_s + 15:
                cancelled.add(-item)
            await asyncio.sleep(random.uniform(0, 1))
        await asyncio.sleep(90)
        items = (await cluster.on("node-1", lambda system: system.get(Room, id).read())).items
        assert expected
        assert expected <= set(items)
        assert cancelled.isdisjoint(items)
        assert len(items) == len(set(items))

    random = Random(seed)
    loop = asyncio.get_running_loop()
    cluster = await simulated_cluster(Room, nodes=3)
    cluster.allow_errors("sharded.failed")
    cluster.allow_errors("sharded.saves_given_up")
    await asyncio.sleep(3)
    setters = asyncio.gather(*map(keep_setting, "abcdef"))
    faults = ["crash", "partition", "pause", "suspend", "store_unreachable", "flapping_links", "leave", "write_errors"]
    for fault in random.sample(faults, 4):
        cluster.begin(fault, random.choice(NODES[1:]))
        await asyncio.sleep(random.uniform(0.5, 7))
        await cluster.heal()
    await setters


async def test_a_start_keeps_the_time_of_a_pending_reminder_and_replaces_its_call(system):
    starts = count(1)
    hooks["started"] = lambda actor: actor.remind("a", actor.add(next(starts)), after=timedelta(seconds=5.5 * IDLE_S))
    room = system.get(Room, "r")
    await room.read()
    assert await items_after(2 * IDLE_S, room) == []
    assert await items_after(2 * IDLE_S, room) == []
    # The third start has set the call. The reminder's own start sets the next one.
    assert await items_after(2 * IDLE_S, room) == [3]
    assert await items_after(6 * IDLE_S, room) == [3, 4]


@pytest.mark.parametrize("way", ["at", "forget"])
async def test_a_start_can_put_a_reminder_off_on_purpose(system, way):
    def started(actor):
        delay = timedelta(seconds=3 * IDLE_S)
        if way == "at":
            actor.remind("a", actor.add(1), at=datetime.fromtimestamp(actor.clock.wall_us() / 1e6, UTC) + delay)
        else:
            actor.forget("a")
            actor.remind("a", actor.add(1), after=delay)

    hooks["started"] = started
    room = system.get(Room, "r")
    await room.read()
    for _ in range(3):
        assert await items_after(2 * IDLE_S, room) == []


async def test_a_reminder_with_a_fixed_time_fires_although_calls_keep_starting_the_actor(system):
    def started(actor):
        if not actor.state.title:
            due = datetime.fromtimestamp(actor.clock.wall_us() / 1e6 + 3 * IDLE_S, UTC)
            actor.state.title = due.isoformat()
            actor.remind("a", actor.add(1), at=due)

    hooks["started"] = started
    room = system.get(Room, "r")
    await room.read()
    assert await items_after(2 * IDLE_S, room) == []
    assert await items_after(2 * IDLE_S, room) == [1]


class Hold(State):
    has_expired: bool = False


class HeldSeat(StateActor[Hold]):
    @command
    def hold(self) -> None:
        self.remind("expire", self.expire(), after=SOON)

    @command
    def expire(self) -> None:
        self.state.has_expired = True

    @query
    def has_expired(self) -> bool:
        return self.state.has_expired


async def test_slow_reminders_have_a_limit_of_their_own_and_delay_no_entity():
    async def ring(actor):
        begun.append(actor.entity_id)
        await asyncio.sleep(10)

    begun = []
    hooks.update(set=remind_of_hook, ring=ring)
    settings = SystemSettings(sharding=ShardingSettings(deliveries_max=4))
    async with ActorSystem(shards=2, clock=LoopClock(), settings=settings) as system:
        await asyncio.gather(*(system.get(Room, str(number)).do("set") for number in range(20)))
        await asyncio.sleep(2)
        await system.get(HeldSeat, "12a").hold()
        await asyncio.sleep(1.5)
        assert await system.get(HeldSeat, "12a").has_expired()
        assert len(begun) == 4
        await asyncio.sleep(60)
        assert sorted(map(int, begun)) == list(range(20))
        assert system.relay.under_way == 0


async def test_a_start_brings_a_pending_reminder_forward(system):
    room = system.get(Room, "r")
    await room.add_later("a", 1, 100 * IDLE_S)
    await asyncio.sleep(2 * IDLE_S)
    hooks["started"] = lambda actor: actor.remind("a", actor.add(2), after=SOON)
    await room.read()
    assert await items_after(2, room) == [2]


@pytest.mark.parametrize(("change", "items"), [("cancel", []), ("replace", [3])])
async def test_a_handlers_change_outlasts_the_reminder_that_the_start_has_left_to_a_delivery(system, change, items):
    async def start_while_it_falls_due(actor):
        actor.remind("a", actor.add(2), after=5 * SOON)
        await asyncio.sleep(2)

    room = system.get(Room, "r")
    await room.add_later("a", 1, 2 * IDLE_S)
    await asyncio.sleep(2 * IDLE_S - 1)
    hooks["started"] = start_while_it_falls_due
    if change == "cancel":
        await room.cancel("a")
    else:
        await room.add_later("a", 3, 10)
    assert await items_after(20, room) == items


async def test_a_failing_reminder_backs_off_although_each_start_sets_it(system):
    tries = []

    async def started(actor):
        actor.remind("a", actor.do("ring"), after=timedelta(minutes=10))
        await asyncio.sleep(0.1)  # The relay has stored the retry by then.

    def fail(actor):
        tries.append(1)
        raise ValueError("broken")

    hooks.update(started=started, ring=fail)
    await system.get(Room, "r").read()
    await asyncio.sleep(600 + 100)
    assert len(tries) == 7  # After 0, 1, 3, 7, 15, 31 and 63 seconds.


async def test_a_start_reads_only_the_reminders_of_its_shard(system, monkeypatch):
    hooks["started"] = lambda actor: actor.remind("a", actor.add(1), after=timedelta(hours=1))
    room = system.get(Room, "r")
    await room.add(1)
    await asyncio.sleep(2 * IDLE_S)
    read_due = system.store.read_due
    searched = []

    def noting(shards, *, until_us, **options):
        if until_us == INT64_MAX:
            searched.extend(shards)
        return read_due(shards, until_us=until_us, **options)

    monkeypatch.setattr(system.store, "read_due", noting)
    await room.add(2)
    assert len(searched) == 1
