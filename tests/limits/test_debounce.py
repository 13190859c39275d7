"""Debouncing, on virtual time."""

import asyncio
from datetime import timedelta

import pytest

from actorkit import (
    Debounce,
    Event,
    PersistentActor,
    Run,
    State,
    applies,
    command,
    context,
    current_context,
    step,
    workflow,
)
from actorkit.errors import ConfigurationError, InvalidId
from tests.workflow.kit import restarted

ran = []


@pytest.fixture(autouse=True)
def _clean():
    ran.clear()


@step
async def deb_note(text: str) -> None:
    ran.append((text, round(asyncio.get_running_loop().time())))


@workflow
async def deb_index(run: Run, *, text: str) -> str:
    await deb_note(text)
    return text


later = Debounce(deb_index, quiet=timedelta(seconds=5), at_most=timedelta(seconds=20))


async def test_a_burst_starts_one_run_with_the_last_arguments(actor_system):
    system, ids = await actor_system(), set()
    for text in "abc":
        ids.add(await later(system, "doc/1", text=text))
        await asyncio.sleep(2)
    await later(system, "doc/2", text="other")
    await asyncio.sleep(60)
    assert ran == [("c", 9), ("other", 11)]
    assert [await system.get(deb_index, id).result() for id in ids] == ["c"]


@workflow
async def deb_user(run: Run, user: str) -> bool:
    return current_context().get("user", "") == user


@pytest.mark.parametrize("gap_s", [0, 1, 1.5, 3])
async def test_the_run_has_the_context_of_the_call_whose_arguments_it_has(actor_system, gap_s):
    system, ids = await actor_system(), set()
    debounce = Debounce(deb_user, quiet=timedelta(seconds=3), at_most=timedelta(seconds=3))
    for user in ("ann", "bob", "cy", "", "dee", "ed", ""):
        with context(user=user or None):
            ids.add(await debounce(system, "k", user))
        await asyncio.sleep(gap_s)
    system = await restarted(actor_system, system)
    await asyncio.sleep(10)
    assert {await system.get(deb_user, id).result() for id in ids} == {True}


async def test_steady_calls_start_a_run_every_at_most(actor_system):
    system, ids = await actor_system(), set()
    for n in range(15):
        ids.add(await later(system, "doc", text=str(n)))
        await asyncio.sleep(3)
    await asyncio.sleep(60)
    assert (ran, len(ids)) == ([("6", 20), ("13", 41), ("14", 47)], 3)


async def test_a_shorter_delay_brings_the_run_forward(actor_system):
    system = await actor_system()
    await later(system, "doc", text="slow")
    await Debounce(deb_index, quiet=timedelta(seconds=1))(system, "doc", text="quick")
    await asyncio.sleep(60)
    assert ran == [("quick", 1)]


async def test_a_burst_survives_an_outage_and_waits_for_its_workflow(actor_system, monkeypatch):
    system = await actor_system()
    await later(system, "doc", text="a")
    with monkeypatch.context() as patch:
        patch.setattr(deb_index, "name", "gone")
        await restarted(actor_system, system, down_s=100)
        await asyncio.sleep(10)
        assert ran == []
    await asyncio.sleep(60)
    assert [text for text, _ in ran] == ["a"]


async def test_a_burst_continues_across_a_release_and_runs_the_new_version(actor_system, monkeypatch):
    system = await actor_system()
    id = await later(system, "doc", text="a")
    monkeypatch.setattr(deb_index, "version", 2)
    system = await restarted(actor_system, system)
    assert await later(system, "doc", text="b") == id
    await asyncio.sleep(60)
    (began,) = await system.store.read_stream(f"deb_index/{id}", after=0, limit=1)
    assert deb_index.runs.entity_type.codec.decode(began.type, began.version, began.payload).version == 2


class DebEdited(Event):
    pass


class DebDocState(State):
    @applies(DebEdited)
    def edit(self, _: DebEdited) -> None:
        pass


class DebDoc(PersistentActor[DebDocState, DebEdited]):
    @command
    def edit(self, text: str) -> None:
        self.send(later(self, self.entity_id, text=text))


@workflow
async def deb_editor(run: Run) -> str:
    return await later(run, "doc", text="from a run")


async def test_entities_and_runs_add_to_the_same_burst(actor_system):
    system = await actor_system()
    id = await system.get(deb_editor, "e")()
    await system.get(DebDoc, "doc").edit("from an entity")
    await asyncio.sleep(60)
    assert (await system.get(deb_index, id).result(), len(ran)) == ("from an entity", 1)


async def test_bad_input_fails_at_once(actor_system):
    system = await actor_system()
    for quiet in (5, timedelta(0), timedelta.max):
        with pytest.raises(ConfigurationError):
            Debounce(deb_index, quiet=quiet)
    for key in (7, "x" * 240):
        with pytest.raises(InvalidId):
            later(system, key, text="a")
    with pytest.raises(TypeError):
        later(system, "doc", text=7)
