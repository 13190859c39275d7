"""A sharded actor with a stored state: its saves, its fence, its deletion and its declaration."""

import asyncio
from random import Random
from typing import Generic, TypeVar

import pytest
from structlog.testing import capture_logs

from actorkit import (
    ActorSystem,
    CallError,
    OutcomeUnknown,
    ShardedActor,
    State,
    SystemSettings,
    Unavailable,
    command,
    query,
)
from actorkit._node.admin.entities import find_entities
from actorkit.errors import ActorFailed, DeclarationError
from actorkit.journal.memory import MemoryJournal
from actorkit.sharded.settings import ShardedSettings
from tests.persistence.kit import LoopClock, outcome
from tests.sharded.actors import IDLE_S, forever, hooks
from tests.sharded.clusters import NODES
from tests.sharded.rooms import Guests, Room, after_a_restart
from tests.sharded.stored_rooms import stored_ids
from tests.support.tiers import slow_after
from tests.support.waiting import until


async def test_the_state_is_loaded_before_the_start(system):
    found = []
    room = system.get(Room, "r")
    await room.add(1)
    hooks["started"] = lambda actor: found.append(actor.state.items)
    await after_a_restart(room)
    assert found == [[1]]


async def test_an_orderly_stop_saves_what_a_command_or_the_hook_has_changed():
    journal = MemoryJournal()
    hooks["stopped"] = lambda actor: actor.state.items.append(2)
    async with ActorSystem(journal, clock=LoopClock()) as system:
        await system.get(Room, "r").add_unsaved(1)
    async with ActorSystem(journal, clock=LoopClock()) as system:
        assert (await system.get(Room, "r").read()).items == [1, 2]


@pytest.mark.parametrize("hook", [forever, lambda _: 1 / 0])
async def test_a_broken_stop_hook_does_not_cost_the_last_save(hook):
    journal = MemoryJournal()
    hooks["stopped"] = hook
    async with ActorSystem(journal, clock=LoopClock()) as system:
        await system.get(Room, "r").add_unsaved(1)
    hooks.clear()
    async with ActorSystem(journal, clock=LoopClock()) as system:
        assert (await system.get(Room, "r").read()).items == [1]


@pytest.mark.parametrize("hook", [lambda actor: actor.save(), lambda _: None])
async def test_defaults_that_a_command_has_seen_are_stored(system, hook):
    hooks["choose"] = hook
    room = system.get(Room, "r")
    await room.do("choose")
    assert await room.read() == await after_a_restart(room)


async def test_reading_makes_no_id_exist_and_a_deletion_lasts(system):
    await system.get(Room, "unknown").read()
    room = system.get(Room, "r")
    await room.add(1)
    assert await stored_ids(system) == ["r"]
    for _ in range(2):
        await room.delete()
        assert (await room.read()).items == []
        assert (await after_a_restart(room)).items == []
        assert await stored_ids(system) == []
    assert await room.add(2) == [2]
    assert (await after_a_restart(room)).items == [2]


async def test_a_failed_handler_loses_only_its_own_unsaved_changes(system):
    """https://github.com/dapr/dotnet-sdk/issues/762"""

    async def fail(actor):
        actor.state.items.append(2)
        await actor.save()
        await fail_at_once(actor)

    async def fail_at_once(actor):
        actor.state.items.append(-1)
        raise ValueError("broken")

    hooks.update(fail=fail, fail_at_once=fail_at_once)
    room = system.get(Room, "r")
    await room.add_unsaved(1)
    await outcome(room.do("fail_at_once"))
    await outcome(room.do("fail"))
    assert (await room.read()).items == [1, 2]


@pytest.mark.parametrize(
    ("change", "named"),
    [
        (lambda actor: actor.state.items.append("two"), "items"),
        (lambda actor: setattr(actor.state, "title", "x" * 300_001), "title"),
        (lambda actor: setattr(actor.state, "title", "x" * 256_001), "256,000"),
        (lambda actor: setattr(actor, "state", None), "must be a Guests"),
    ],
)
async def test_a_save_checks_the_state(system, change, named):
    """The last case is https://github.com/dotnet/orleans/issues/4053."""
    hooks["spoil"] = lambda actor: change(actor) or actor.save()
    room = system.get(Room, "r")
    await room.add_unsaved(1)
    with pytest.raises(ActorFailed, match=named):
        await room.do("spoil")
    assert (await room.read()).items == [1]


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
async def test_a_save_that_is_not_awaited_fails_the_handler(system):
    def forget(actor):
        actor.save()

    hooks["forget"] = forget
    with pytest.raises(ActorFailed, match=r"self\.save\(\) was created but never sent"):
        await system.get(Room, "r").do("forget")


async def test_concurrent_saves_do_not_refuse_each_other(system):
    async def add(actor, item):
        actor.state.items.append(item)
        await actor.save()

    hooks["many"] = lambda actor: asyncio.gather(*(add(actor, item) for item in range(5)))
    room = system.get(Room, "r")
    await room.do("many")
    assert (await after_a_restart(room)).items == list(range(5))


async def test_a_save_after_a_cancelled_one_succeeds(system):
    async def save_twice(actor):
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0):
                await actor.save()
        actor.state.items.append(1)
        await actor.save()

    hooks["twice"] = save_twice
    room = system.get(Room, "r")
    await room.do("twice")
    assert (await after_a_restart(room)).items == [1]


# ------------------------------------------------------------------------------------------------------------ fencing


@pytest.mark.parametrize("is_stored", [False, True])
@pytest.mark.parametrize("write", ["add", "delete"])
async def test_a_successors_load_shuts_the_instance_out(system, is_stored, write):
    reasons = []
    hooks["stopped"] = lambda actor: reasons.append(actor.stop_reason)
    room = system.get(Room, "r")
    await room.read()
    if is_stored:
        await room.add(1)
    await system.get(Room.__state_actor__, "r").load()
    with pytest.raises(ActorFailed, match="a newer instance has loaded"):
        await {"add": lambda: room.add(2), "delete": room.delete}[write]()
    assert (await room.read()).items == is_stored * [1]
    assert reasons == ["lease-lost"]


async def test_a_refused_save_of_a_timer_ends_the_instance(system):
    """https://github.com/dotnet/orleans/issues/4646"""
    hooks["set"] = lambda actor: actor.timers.every("save", 1, actor.save)
    room = system.get(Room, "r")
    await room.do("set")
    await system.get(Room.__state_actor__, "r").load()
    await until(lambda: not system.sharded.instances(), within_s=2)
    assert await room.add(1) == [1]


async def test_a_refused_save_does_not_end_the_actors_that_await_it(system):
    """https://github.com/dotnet/orleans/pull/3176"""
    hooks["ask"] = lambda actor: actor.system.get(Room, "inner").add(1)
    await system.get(Room, "inner").read()
    await system.get(Room.__state_actor__, "inner").load()
    assert type(await outcome(system.get(Room, "outer").do("ask"))) is ActorFailed
    await asyncio.sleep(1)
    assert system.sharded.counts()["Room"].stops == {"lease-lost": 1}


async def test_a_task_of_an_ended_instance_cannot_save(system):
    instances = []
    hooks["started"] = instances.append
    room = system.get(Room, "r")
    await room.add(1)
    await asyncio.sleep(IDLE_S + 1)
    instances[0].state.items.clear()
    with pytest.raises(Unavailable, match="has ended"):
        await instances[0].save()
    assert (await room.read()).items == [1]


async def test_a_ticket_of_a_lost_commit_does_not_fit_the_record_that_has_its_version(system):
    keeper = system.get(Room.__state_actor__, "r")
    ticket, _, _ = await keeper.load()
    assert await keeper.remove(ticket.partition("@")[0] + "@1") is None


def on(cluster, node, id, work):
    return asyncio.ensure_future(outcome(cluster.on(node, lambda system: work(system.get(Room, id)))))


@pytest.fixture
def start_rooms(simulated_cluster):
    async def start(nodes=3):
        cluster = await simulated_cluster(Room, nodes=nodes)
        cluster.allow_errors("sharded.failed")
        cluster.allow_errors("sharded.saves_given_up")
        await asyncio.sleep(3)
        return cluster

    return start


async def test_a_frozen_instance_cannot_overwrite_its_successor(start_rooms):
    def find(system):
        return next(id for id in map(str, range(100)) if system.owner_of(Room, id) == system.node)

    async def add_late(actor):
        await asyncio.sleep(1)
        actor.state.items.append(-1)
        await actor.save()

    hooks["late"] = add_late
    cluster = await start_rooms()
    id = await cluster.on("node-3", find)
    await on(cluster, "node-1", id, lambda room: room.add(1))
    late = on(cluster, "node-3", id, lambda room: room.do.options(deadline_s=60)("late"))
    await asyncio.sleep(0.5)
    cluster.begin("pause", "node-3")
    await asyncio.sleep(10)
    assert await on(cluster, "node-1", id, lambda room: room.add(2)) == [1, 2]
    await cluster.heal()
    assert isinstance(await late, OutcomeUnknown)
    await asyncio.sleep(IDLE_S + 5)
    assert (await on(cluster, "node-1", id, lambda room: room.read())).items == [1, 2]


async def test_unsaved_changes_follow_their_actors_to_other_nodes_and_back(start_rooms):
    """https://github.com/dotnet/orleans/issues/3563, https://github.com/dapr/dotnet-sdk/issues/986"""
    cluster = await start_rooms()
    ids = [str(number) for number in range(12)]
    for item in range(12):
        if item in (2, 7):
            # The simulator starts a node again after it has left.
            cluster.node("node-3").leave()
        await asyncio.gather(*(on(cluster, "node-1", id, lambda room, n=item: room.add_unsaved(n)) for id in ids))
        await asyncio.sleep(0.5)
    for id in ids:
        assert (await on(cluster, "node-1", id, lambda room: room.read())).items == list(range(12))


@pytest.mark.parametrize("when", ["before", "after"])
async def test_an_outage_loses_no_unsaved_change_although_the_actor_becomes_idle(start_rooms, when):
    cluster = await start_rooms(nodes=1)
    await on(cluster, "node-1", "r", lambda room: room.add_unsaved(1))
    await asyncio.sleep({"before": IDLE_S - 1, "after": 0}[when])
    cluster.begin("store_unreachable", "node-1")
    await asyncio.sleep(80)
    await cluster.heal()
    await asyncio.sleep(5)
    cluster.crash("node-1")
    cluster.start("node-1")
    await asyncio.sleep(8)
    assert (await on(cluster, "node-1", "r", lambda room: room.read())).items == [1]


async def test_an_instance_goes_on_after_a_save_whose_outcome_is_unknown(start_rooms):
    """https://github.com/dotnet/orleans/issues/6128"""
    cluster = await start_rooms(nodes=1)
    await on(cluster, "node-1", "r", lambda room: room.add_unsaved(1))
    cluster.begin("store_unreachable", "node-1")
    assert type(await on(cluster, "node-1", "r", lambda room: room.add.options(deadline_s=9)(2))) is ActorFailed
    await cluster.heal()
    assert await on(cluster, "node-1", "r", lambda room: room.add(3)) == [1, 2, 3]


@pytest.mark.slow
@pytest.mark.heavy_cases("1")
@pytest.mark.parametrize("seed", slow_after(0, range(24), long_after=2))
async def test_under_faults_no_acknowledged_save_is_lost(start_rooms, seed):
    async def keep_adding(node):
        while not is_over.is_set():
            id = str(random.randrange(6))
            item = next(items)
            end = await on(cluster, node, id, lambda room, item=item: room.add(item))
            if isinstance(end, list):
                acknowledged.setdefault(id, []).append(end)
            await asyncio.sleep(random.uniform(0, 0.3))

    random = Random(seed)
    items = iter(range(1_000_000))
    acknowledged = {}
    is_over = asyncio.Event()
    cluster = await start_rooms()
    senders = asyncio.gather(*map(keep_adding, NODES))
    faults = ["crash", "partition", "pause", "suspend", "store_unreachable", "flapping_links", "leave", "write_errors"]
    for fault in random.sample(faults, 4):
        cluster.begin(fault, random.choice(NODES))
        await asyncio.sleep(random.uniform(0.5, 7))
        await cluster.heal()
    await asyncio.sleep(8)
    is_over.set()
    await senders
    assert len(acknowledged) == 6
    for id, states in acknowledged.items():
        last = await on(cluster, "node-1", id, lambda room: room.add(-1))
        assert not isinstance(last, CallError)
        assert len(last) == len(set(last))
        assert all(last[: len(state)] == state for state in states)


# ------------------------------------------------------------------------------------------------------- a node's stop


@pytest.mark.slow
async def test_a_stop_ends_in_time_and_counts_the_saves_that_it_gives_up(monkeypatch):
    async def slow_append(batch):
        await asyncio.sleep(1.5)
        return await append(batch)

    journal = MemoryJournal()
    append = journal.append
    ids = [str(number) for number in range(450)]
    settings = SystemSettings(sharded=ShardedSettings(stop_all_timeout_s=1))
    with capture_logs() as logs:
        async with ActorSystem(journal, clock=LoopClock(), settings=settings) as system:
            await asyncio.gather(*(system.get(Room, id).add_unsaved.begin(1) for id in ids))
            monkeypatch.setattr(journal, "append", slow_append)
            began_s = system.loop.time()
    assert system.loop.time() - began_s < 8
    monkeypatch.undo()
    (line,) = [line for line in logs if line["event"] == "sharded.saves_given_up"]
    async with ActorSystem(journal, clock=LoopClock()) as system:
        states = await asyncio.gather(*(system.get(Room, id).read.begin() for id in ids))
    assert 0 < sum(not state.items for state in states) <= line["count"] < len(ids)


@pytest.mark.parametrize(("hook", "events"), [(forever, ["sharded.hooks_given_up"]), (lambda _: 1 / 0, [])])
async def test_a_broken_stop_hook_is_not_reported_as_a_lost_save(hook, events):
    hooks["stopped"] = hook
    with capture_logs() as logs:
        async with ActorSystem(MemoryJournal(), clock=LoopClock()) as system:
            await system.get(Room, "r").add_unsaved(1)
    assert [line["event"] for line in logs if line["event"].endswith("given_up")] == events


async def test_a_stop_without_time_counts_only_unsaved_states_as_lost():
    settings = SystemSettings(sharded=ShardedSettings(stop_all_timeout_s=0.001))
    hooks["stopped"] = forever
    with capture_logs() as logs:
        async with ActorSystem(MemoryJournal(), clock=LoopClock(), settings=settings) as system:
            await asyncio.gather(*(system.get(Room, str(id)).add.begin(1) for id in range(250)))
    counts = {line["event"]: line["count"] for line in logs if line["event"].endswith("given_up")}
    assert counts == {"sharded.hooks_given_up": 250}


# -------------------------------------------------------------------------------------------------------- declarations

T = TypeVar("T")
S = TypeVar("S", bound=State)


class Saving:
    def save(self):
        return "mixin"


class Plain(Generic[T], ShardedActor, Saving):
    def started(self):
        self.state = "own"

    @query
    def names(self) -> list[str]:
        return [self.state, self.save(), str(hasattr(self, "delete"))]


class PlainOfNumbers(Plain[int]): ...


async def test_a_class_without_a_state_has_none_of_the_new_names(system):
    assert await system.get(PlainOfNumbers, "p").names() == ["own", "mixin", "False"]


class Resettable(ShardedActor[S], Generic[T, S]):
    @command
    async def keep(self) -> str:
        await self.save()
        return type(self.state).__name__


class Hall(Resettable[int, Guests], name="hall"): ...


class BigHall(Hall): ...


async def test_generic_bases_and_subclasses_have_states_of_their_own(system):
    assert await system.get(Hall, "h").keep() == "Guests"
    assert await system.get(BigHall, "h").keep() == "Guests"
    for name in ("hall.state", "BigHall.state"):
        await until(lambda name=name: find_entities(system.store, name, limit=1))


def test_a_wrong_declaration():
    with pytest.raises(DeclarationError, match=r"actorkit\.State"):

        class Untyped(ShardedActor[dict]): ...

    with pytest.raises(DeclarationError, match="would hide"):

        class Hiding(ShardedActor[Guests]):
            state = None


async def test_a_failed_handler_undoes_nothing_that_a_task_has_saved(system):
    saves = []

    async def record(actor):
        actor.state.items.append(7)
        await actor.save()

    async def fail(actor):
        saves.append(asyncio.create_task(record(actor)))
        await asyncio.sleep(0)
        raise ValueError("bad input")

    hooks.update(fail=fail, stopped=lambda _: asyncio.gather(*saves))
    room = system.get(Room, "r")
    with pytest.raises(ActorFailed):
        await room.do("fail")
    await saves[0]
    assert (await after_a_restart(room)).items == [7]


async def test_a_save_that_ends_late_does_not_undo_later_commands(system):
    saves = []

    async def save_meanwhile(actor):
        actor.state.items.append(1)
        saves.append(asyncio.create_task(actor.save()))
        await asyncio.sleep(0)

    async def fail(_):
        await saves[0]
        raise ValueError("bad input")

    hooks.update(save_meanwhile=save_meanwhile, fail=fail)
    room = system.get(Room, "r")
    calls = [room.do.begin("save_meanwhile"), room.add_unsaved.begin(2), room.do.begin("fail")]
    await asyncio.wait(calls)
    assert isinstance(calls[-1].exception(), ActorFailed)
    assert (await after_a_restart(room)).items == [1, 2]


async def test_a_command_after_a_deletion_stores_the_defaults(system):
    room = system.get(Room, "r")
    await room.add(1)
    await room.delete()
    await room.delete()
    await after_a_restart(room)
    assert await stored_ids(system) == []
    await room.delete()
    await room.do("nothing")
    await after_a_restart(room)
    assert await stored_ids(system) == ["r"]


async def test_a_save_that_is_cancelled_before_it_begins_fails_nothing(system):
    async def cancel(actor):
        task = asyncio.create_task(actor.save())
        task.cancel()
        await asyncio.wait([task])

    hooks["cancel"] = cancel
    room = system.get(Room, "r")
    await room.add_unsaved(1)
    await room.do("cancel")
    assert (await room.read()).items == [1]
