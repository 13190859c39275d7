"""What a save stores if the state is wrong, too large, unchanged or deleted."""

import asyncio
from itertools import repeat

import pytest
from structlog.testing import capture_logs

from actorkit.errors import ActorFailed, Unavailable
from tests.sharded.actors import IDLE_S, hooks
from tests.sharded.rooms import Room, after_a_restart, stored_ids


def set_title(value):
    return lambda actor: setattr(actor.state, "title", value)


@pytest.mark.parametrize("has_timer", [False, True])
@pytest.mark.parametrize("spoil", [set_title(None), set_title(object()), lambda actor: setattr(actor, "state", {})])
async def test_a_wrong_value_names_its_handler_and_costs_no_earlier_call(system, spoil, has_timer):
    hooks["spoil"] = spoil
    if has_timer:
        hooks["started"] = lambda actor: actor.timers.every("save", 1, actor.save)
    room = system.get(Room, "r")
    await room.add_unsaved(1)
    with capture_logs() as logs:
        await room.do("spoil")
        assert (await after_a_restart(room)).items == [1]
    assert [line["after"] for line in logs if line["event"] == "sharded.state_unsavable"] == ["do"]
    assert "sharded.changes_lost" in [line["event"] for line in logs]


@pytest.mark.parametrize("value", [None, 600_000 * "x"], ids=["wrong", "large"])
@pytest.mark.parametrize("fails", [False, True])
async def test_a_state_may_be_unsavable_between_saves(system, value, fails):
    hooks.update(spoil=set_title(value), stopped=set_title("repaired"), fail=lambda _: 1 / 0)
    room = system.get(Room, "r")
    await room.do("spoil")
    await room.add_unsaved(1)
    if fails:
        with pytest.raises(ActorFailed):
            await room.do("fail")
    state = await after_a_restart(room)
    assert state.items == [1]
    assert state.title == "repaired"


async def test_a_state_that_has_outgrown_the_limit_is_kept_and_grows_no_further(system):
    hooks.update(grow=set_title(280_000 * "x"), shrink=set_title(270_000 * "x"))
    room = system.get(Room, "r")
    await room.do("grow")
    await room.add_unsaved(1)
    assert len((await after_a_restart(room)).title) == 280_000
    with pytest.raises(ActorFailed, match="256,000"):
        await room.add_unsaved(2)
    await room.do("shrink")
    assert await room.add(3) == [1, 3]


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


async def test_the_unchecked_states_of_a_node_are_bounded(system, monkeypatch):
    monkeypatch.setattr("actorkit.sharded.undo_marks._NODE_UNCHECKED_MAX_BYTES", 10_000)
    hooks.update(spoil=set_title(None), grow=set_title(10_000 * "x"))
    room = system.get(Room, "r")
    await room.add_unsaved(1)
    await room.do("spoil")
    await room.add_unsaved(2)
    await system.get(Room, "other").do("grow")
    with capture_logs() as logs:
        await system.get(Room, "other").read()
    assert [line["after"] for line in logs] == ["do"]
    assert (await after_a_restart(room)).items == [1]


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
