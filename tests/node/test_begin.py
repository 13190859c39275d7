"""``Method.begin`` runs many calls without a task for each."""

import asyncio

import pytest

from actorkit import (
    ActorSystem,
    Client,
    Event,
    PersistentActor,
    Rejected,
    Run,
    State,
    applies,
    atomically,
    command,
    workflow,
    writes,
)


class Scooped(Event):
    amount: int


class Level(State):
    left: int = 100

    @applies(Scooped)
    def scooped(self, event: Scooped) -> None:
        self.left -= event.amount


class Barrel(PersistentActor[Level, Scooped]):
    @command
    def scoop(self, amount: int) -> int:
        if amount > self.state.left:
            raise Rejected("too much")
        self.emit(Scooped(amount))
        return self.state.left


@workflow
async def scoop_from_each(run: Run) -> list[int]:
    replies = [run.get(Barrel, id).scoop.begin(1) for id in "aba"]
    await asyncio.sleep(3600)
    return [await reply for reply in replies]


@workflow
async def scoop_and_give_up(run: Run, mistake: str) -> str:
    barrel = run.get(Barrel, "a")
    reply = barrel.scoop.begin(1)
    try:
        if mistake == "step":
            await asyncio.sleep(1)
        if mistake == "undo":
            await run.do(barrel.scoop(2), undo=barrel.scoop.begin(-2))
        await run.do(reply, undo=barrel.scoop(-1))
    except TypeError as error:
        return str(error)
    raise Rejected("given up")


@workflow
async def scoop_shielded_and_give_up(run: Run) -> None:
    barrel = run.get(Barrel, "a")
    await run.do(asyncio.shield(barrel.scoop(1)), undo=barrel.scoop(-1))
    raise Rejected("given up")


async def test_calls_share_a_commit_need_no_tasks_and_fail_alone(actor_system):
    system = await actor_system()
    barrel = system.get(Barrel, "a")
    await barrel.scoop(0)
    tasks = asyncio.all_tasks()
    commits = system.writer.batches
    first, rejected, cancelled, last = [barrel.scoop.begin(amount) for amount in (1, 500, 2, 3)]
    assert asyncio.all_tasks() == tasks
    cancelled.cancel()
    assert await last == 94
    assert await first == 99
    with pytest.raises(Rejected):
        await rejected
    assert system.writer.batches == commits + 1


async def test_keys_and_write_tokens_are_those_of_awaited_calls(actor_system):
    system = await actor_system()
    methods = [system.get(Barrel, id).scoop.options(idempotency_key="k") for id in "aba"]
    with writes() as begun:
        replies = [method.begin(1) for method in methods]
        assert [await reply for reply in replies] == [99, 99, 99]
    with writes() as awaited:
        assert [await method(1) for method in methods] == [99, 99, 99]
    assert begun.token == awaited.token


async def test_a_transaction_refuses_a_begun_call_and_says_that_it_runs(actor_system):
    barrel = (await actor_system()).get(Barrel, "a")
    with pytest.raises(TypeError, match="already begun"):
        atomically(barrel.scoop.begin(1), barrel.scoop(10))
    assert await barrel.scoop(0) == 99


async def test_a_workflow_begins_steps_which_a_replay_does_not_repeat(actor_system):
    system = await actor_system()
    assert await system.get(scoop_from_each, "r")() == [99, 99, 98]
    assert await system.get(Barrel, "a").scoop(0) == 98


async def test_a_shielded_step_gets_its_compensation(actor_system):
    system = await actor_system()
    with pytest.raises(Rejected, match="given up"):
        await system.get(scoop_shielded_and_give_up, "r")()
    assert await system.get(Barrel, "a").scoop(0) == 100


async def test_a_step_that_has_just_begun_gets_its_compensation(actor_system):
    system = await actor_system()
    with pytest.raises(Rejected, match="given up"):
        await system.get(scoop_and_give_up, "r")("")
    assert await system.get(Barrel, "a").scoop(0) == 100


@pytest.mark.parametrize("mistake", ["step", "undo"])
async def test_do_refuses_an_earlier_step_and_a_begun_compensation(actor_system, mistake):
    system = await actor_system()
    assert f"The {mistake}" in await system.get(scoop_and_give_up, "r")(mistake)


@pytest.mark.parametrize("weight", [0, 1.5, 10_001])
async def test_admit_refuses_a_weight_that_is_out_of_range(actor_system, weight):
    system = await actor_system()
    with pytest.raises(ValueError, match="weight"):
        await system.admit(weight=weight)


@pytest.mark.thorough
def test_a_client_begins_calls_only_on_its_own_loop():
    async def scoop_twice(_):
        return await asyncio.gather(barrel.scoop.begin(1), barrel.scoop.begin(1))

    with Client(lambda: ActorSystem("memory://")) as client:
        barrel = client.get(Barrel, "a")
        with pytest.raises(RuntimeError, match=r"client\.run"):
            barrel.scoop.begin(50)
        assert client.run(scoop_twice) == [99, 98]
