"""What a save stores if the state is wrong, too large, unchanged or deleted."""

import asyncio
from dataclasses import replace
from itertools import repeat

import pytest
from structlog.testing import capture_logs

from actorkit.actor.supervision import Directive
from actorkit.errors import ActorFailed, Rejected, Unavailable
from tests.sharded.actors import IDLE_S, hooks
from tests.sharded.rooms import Room, after_a_restart
from tests.sharded.stored_rooms import stored_ids


def set_title(value):
    return lambda actor: setattr(actor.state, "title", value)


def spoil_and_reject(actor):
    actor.state.title = None
    raise Rejected("no")


class Items(list):
    """It equals its decoded copy, as a ``defaultdict`` or the text of a ``StrEnum`` does."""


SPOILS = {
    "none": set_title(None),
    "object": set_title(object()),
    "large": set_title(280_000 * "x"),
    "no state": lambda actor: setattr(actor, "state", {}),
    "tuple": lambda actor: setattr(actor.state, "items", (7,)),
    "equal subclass": lambda actor: setattr(actor.state, "items", Items([7])),
    "rejected": spoil_and_reject,
}


@pytest.mark.parametrize("directive", [Directive.RESTART, Directive.RESUME])
@pytest.mark.parametrize("spoil", SPOILS)
async def test_a_call_that_leaves_an_unsavable_state_fails_and_costs_no_other(system, monkeypatch, spoil, directive):
    monkeypatch.setattr(Room, "supervision", replace(Room.supervision, decider=lambda error: directive))
    hooks["spoil"] = SPOILS[spoil]
    room = system.get(Room, "r")
    await room.add_unsaved(1)
    with pytest.raises(ActorFailed, match="state"):
        await room.do("spoil")
    await room.add_unsaved(2)
    state = await after_a_restart(room)
    assert state.items == [1, 2]
    assert state.title == ""


async def test_a_timer_that_leaves_an_unsavable_state_costs_no_call(system):
    hooks["plan"] = lambda actor: actor.timers.once("spoil", 1, lambda: set_title(None)(actor))
    room = system.get(Room, "r")
    await room.add_unsaved(1)
    await room.do("plan")
    await asyncio.sleep(2)
    await room.add_unsaved(2)
    assert (await after_a_restart(room)).items == [1, 2]


async def test_a_start_that_leaves_an_unsavable_state_fails(system):
    hooks["started"] = set_title(None)
    with pytest.raises(Unavailable, match="title"):
        await system.get(Room, "r").add_unsaved(1)


@pytest.mark.parametrize("is_called", [False, True])
async def test_a_task_that_spoils_the_state_costs_no_acknowledged_call(system, is_called):
    actors = []
    hooks["started"] = actors.append
    room = system.get(Room, "r")
    await room.add_unsaved(1)
    actors[0].state.title = None
    if is_called:
        await room.do("nothing")
        with pytest.raises(ActorFailed, match="title"):
            await room.add_unsaved(2)
    with capture_logs() as logs:
        assert (await after_a_restart(room)).items == [1]
    assert ("sharded.changes_lost" in [line["event"] for line in logs]) != is_called


async def test_a_state_that_is_stored_beyond_the_limit_loads_and_grows_no_further(system):
    hooks.update(stopped=set_title(280_000 * "x"), shrink=set_title(270_000 * "x"))
    room = system.get(Room, "r")
    await room.add_unsaved(1)
    assert len((await after_a_restart(room)).title) == 280_000
    del hooks["stopped"]
    with pytest.raises(ActorFailed, match="256,000"):
        await room.add_unsaved(2)
    await room.do("shrink")
    assert await room.add(3) == [1, 3]


@pytest.mark.parametrize("size", [255_900, 280_000])
async def test_a_start_that_enlarges_a_full_state_lets_calls_shrink_it(system, size):
    hooks.update(stopped=set_title(size * "x"), shrink=set_title(""))
    room = system.get(Room, "r")
    await room.add_unsaved(1)
    await asyncio.sleep(IDLE_S + 1)
    del hooks["stopped"]
    hooks["started"] = lambda actor: actor.state.items.extend(200 * [2])
    assert len((await room.read()).items) == 201
    with pytest.raises(ActorFailed, match="256,000"):
        await room.do("started")
    await room.do("shrink")
    assert (await after_a_restart(room)).title == ""


async def test_a_timer_and_the_stop_hook_save_only_changes(system, monkeypatch):
    monkeypatch.setattr("tests.sharded.rooms.tokens", repeat(0))
    hooks.update(started=lambda actor: actor.timers.every("save", 1, actor.save), stopped=lambda actor: actor.save())
    await system.get(Room, "queried").read()
    await system.get(Room, "deleted").add(1)
    await system.get(Room, "deleted").delete()
    await system.get(Room, "changed").add_unsaved(1)
    await asyncio.sleep(2)
    assert await stored_ids(system) == ["changed"]
    commands = system.region.services.counters.commands
    await asyncio.sleep(IDLE_S)
    assert system.region.services.counters.commands == commands


async def test_a_tasks_save_finds_a_newer_instance_even_without_a_change(system):
    actors = []
    hooks["started"] = actors.append
    await system.get(Room, "r").add(1)
    await system.get(Room.__state_actor__, "r").load()
    with pytest.raises(Unavailable, match="a newer instance"):
        await actors[0].save()


@pytest.mark.parametrize(
    ("name", "hook"),
    [("started", lambda actor: actor.timers.every("save", 1, actor.save)), ("stopped", lambda actor: actor.save())],
)
async def test_a_save_keeps_a_generated_default_that_a_query_has_returned(system, name, hook):
    hooks[name] = hook
    room = system.get(Room, "r")
    token = (await room.read()).token
    assert (await after_a_restart(room)).token == token


async def test_a_tasks_save_does_not_bring_a_deleted_id_back(system):
    actors = []
    hooks["started"] = actors.append
    await system.get(Room, "r").add(1)
    await system.get(Room, "r").delete()
    await actors[0].save()
    assert await stored_ids(system) == []


async def test_a_save_that_waits_behind_a_deletion_does_not_undo_it(system):
    hooks["both"] = lambda actor: asyncio.gather(super(Room, actor).delete(), actor.save())
    await system.get(Room, "r").add(1)
    await system.get(Room, "r").do("both")
    assert await stored_ids(system) == []


async def test_a_deletion_with_an_unknown_outcome_is_completed(system):
    async def give_up(actor):
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0):
                await super(Room, actor).delete()

    hooks["give_up"] = give_up
    room = system.get(Room, "r")
    await room.add(1)
    await room.do("give_up")
    assert (await after_a_restart(room)).items == []
    assert await stored_ids(system) == []
