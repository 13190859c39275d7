"""Raising the version of a workflow holds no run while old nodes are up."""

import asyncio
from types import SimpleNamespace

import pytest
from structlog.testing import capture_logs

from actorkit import ActorSystem, Run, workflow
from tests.workflow.kit import Approval, assert_names, reaches, restarted


def release(version):
    """From version 2 on the child has another parameter."""
    if version == 1:

        @workflow(name="versions-child")
        async def child(run: Run, waits: bool) -> int:
            return await finish(run, waits)
    else:

        @workflow(name="versions-child", version=version)
        async def child(run: Run, waits: bool, tone: str = "plain") -> int:
            return await finish(run, waits)

    @workflow(name="versions-parent", version=version)
    async def parent(run: Run, rounds: int) -> list[int]:
        if rounds:
            run.again(parent, rounds - 1)
        return [run.version, await run.get(child, f"of {run.id}")(True)]

    return SimpleNamespace(child=child, parent=parent, entities=[child.runs, parent.runs])


async def finish(run, waits):
    if waits:
        await run.wait(Approval)
    return run.version


async def until_waiting(system, code, ids):
    for id in ids:
        while (phase := (await system.get(code.child, f"of {id}").status()).phase) != "waiting":
            assert "held" not in (phase, (await system.get(code.parent, id).status()).phase)
            await asyncio.sleep(0.01)


@pytest.mark.thorough
async def test_new_runs_get_the_new_version_when_the_last_old_node_has_left(tmp_path):
    url, old, new = f"sqlite:///{tmp_path}/runs.db", release(1), release(2)
    ids = [str(number) for number in range(12)]
    async with asyncio.timeout(60), ActorSystem(url, shards=8, entities=new.entities, labels={"a": "b"}) as staying:
        async with ActorSystem(url, entities=old.entities) as leaving:
            await leaving.served()
            assert {str(member.labels) for member in leaving.members} == {"{'a': 'b'}", "{}"}
            assert [await staying.get(new.child, id)(False) for id in ids] == [1] * len(ids)
            for id in ids:
                await staying.get(new.parent, id).start(1)
            await until_waiting(staying, new, ids)
        for id in ids:
            await staying.get(new.child, f"of {id}").signal(Approval())
            assert await staying.get(new.parent, id).result() == [1, 1]
        while len(staying.members) > 1:
            await asyncio.sleep(0.01)
        assert await staying.get(new.child, "later")(False) == 2


@pytest.mark.slow
async def test_runs_of_a_deploy_go_on_when_their_shards_move_back_to_an_old_node(tmp_path):
    url, old, new = f"sqlite:///{tmp_path}/runs.db", release(2), release(3)
    ids = [str(number) for number in range(12)]
    async with asyncio.timeout(60), ActorSystem(url, shards=8, entities=old.entities) as staying:
        await staying.served()
        async with ActorSystem(url, entities=new.entities) as leaving:
            await leaving.served()
            for id in ids:
                await leaving.get(new.parent, id).start(1)
            await until_waiting(leaving, new, ids)
        for id in ids:
            await staying.get(old.child, f"of {id}").signal(Approval())
            assert await staying.get(old.parent, id).result() == [2, 2]


@pytest.mark.parametrize("version", [2, 40])
async def test_a_parent_replays_the_start_of_a_child_whose_version_was_raised(actor_system, version):
    old, new = release(1), release(version)
    system = await actor_system(*old.entities)
    await system.get(old.parent, "r").start(0)
    await reaches(system.get(old.parent, "r"), "waiting")
    system = await restarted(actor_system, system, *new.entities)
    await system.get(new.child, "of r").signal(Approval())
    await reaches(system.get(new.parent, "r"), "done")
    assert await system.get(new.parent, "r").result() == [1, 1]


async def test_a_key_that_was_used_before_the_deploy_gets_its_first_answer(actor_system):
    old, new = release(1), release(2)
    system = await actor_system(*old.entities)
    await system.get(old.child, "r").replace.options(idempotency_key="k")(False)
    assert await system.get(old.child, "r").result() == 1
    system = await restarted(actor_system, system, *new.entities)
    await system.get(new.child, "r").replace.options(idempotency_key="k")(False)
    assert await system.get(new.child, "r").result() == 1


async def test_a_version_that_no_node_has_is_lowered_with_a_warning(actor_system):
    old, new = release(1), release(2)
    system = await actor_system(*old.entities)
    with capture_logs() as logs:
        assert [await system.get(new.child, id)(False) for id in "ab"] == [1, 1]
    [line] = [each for each in logs if each["event"] == "workflow.version_lowered"]
    assert (line["log_level"], line["asked"], line["nodes"]) == ("warning", 2, [1])


async def test_a_run_that_needs_a_parameter_of_the_new_version_is_held_until_that_is_there(actor_system):
    old, new = release(1), release(2)
    system = await actor_system(*old.entities)
    await system.get(new.child, "r").start(False, "warm")
    assert_names((await reaches(system.get(new.child, "r"), "held")).why, "its arguments", "code")
    system = await restarted(actor_system, system, *new.entities)
    assert await system.get(new.child, "r").result() == 1
