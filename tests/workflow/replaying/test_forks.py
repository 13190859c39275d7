"""A fork continues from a copy of its original's outcomes, and leaves the original alone."""

import asyncio
from datetime import timedelta

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from actorkit import (
    ActorSystem,
    Client,
    Limit,
    Rejected,
    Rule,
    Run,
    RunCancelled,
    Worker,
    Workers,
    context,
    current_context,
    publish,
    step,
    step_key,
    workflow,
)
from actorkit._base.ids import PersistenceId
from actorkit._node.admin import run_actions
from actorkit.workflow.events import Began
from actorkit.workflow.replaying.forking import _segments
from tests.workflow.kit import Approval, act, effects, no_effects, reaches, restarted, slow, take_back  # noqa: F401
from tests.workflow.tills import Till


@step(name="forks-ship", attempts=1)
async def ship(id: str) -> str:
    publish(f"ship {id}")
    if id.startswith("bad"):
        raise Rejected("no truck")
    await asyncio.sleep(500 * id.startswith("slow"))
    return step_key()


@workflow(name="forks-order")
async def order(run: Run) -> tuple[str, str, str]:
    run.publish("hello")
    await run.do(act(run.id), undo=take_back(run.id))
    run.set_attributes(stage="paid")
    return await ship(run.id), run.id, run.original_id


async def fails(call, match=None):
    with pytest.raises(Rejected, match=match):
        await call


async def test_a_fork_from_the_start_or_a_step(actor_system):
    system = await actor_system()
    run = system.get(order, "a")
    first = await run.with_attributes(customer="acme")()
    stored = await system.store.read_events("forks-order/a", after=0, limit=100)
    whole = await (await run.fork("b")).result()
    fork = await run.fork("c", step="forks-ship")
    part, status = await fork.result(), await fork.status()
    assert (whole[1:], part[1:], effects) == (("b", "b"), ("c", "a"), ["a", "b"])
    assert len({first[0], whole[0], part[0]}) == 3
    assert (status.fork_of, status.attributes) == ("forks-order/a", {"customer": "acme", "stage": "paid"})
    assert [each.value async for each in fork.parts()] == ["hello", "ship c"]
    assert {each.id async for each in system.runs(fork_of="forks-order/a")} == {"b", "c"}
    assert await system.store.read_events("forks-order/a", after=0, limit=100) == stored


async def test_repeating_makes_no_second_fork(actor_system):
    system = await actor_system()
    run = system.get(order, "é" * 120)
    await run()
    forks = await asyncio.gather(*(run.fork(idempotency_key=key) for key in ("k", "k", None, None)))
    target = run_actions.Target(system.runner, PersistenceId("forks-order", "é" * 120), "k")
    (note,) = (await run_actions.fork(target, id=None, step=None, force=False)).notes
    ids = [(await each.result())[1] for each in forks]
    assert (len(set(ids)), len(effects), ids[0] in note) == (3, 4, True)
    await fails(run.fork("é" * 120), "already exists")
    await fails(run.fork(step="nope"), "act#1")
    await fails(system.get(order, "none").fork(), "no run")


async def test_a_job_is_forked(actor_system):
    job = (await actor_system()).get(ship, "j")
    assert await job("x") != await (await job.fork()).result()


async def test_a_compensated_step_needs_force_and_is_not_compensated_twice(actor_system):
    run = (await actor_system()).get(order, "bad")
    await fails(run())
    await fails(run.fork(step="forks-ship"), "compensated.*act#1")
    await fails(run.fork(step="take_back", force=True), "is a compensation")
    await fails((await run.fork("bad2", step="forks-ship", force=True)).result(), "no truck")
    assert effects == ["bad", "not bad"]


@workflow(name="forks-commands")
async def commands(run: Run) -> None:
    till = run.get(Till, "t")
    await till.put(1)
    await run.do(till.put(2), undo=till.take(2))
    await till.take(10**6 if run.id == "a" else 3)


async def test_commands_that_were_stored_only_at_the_end(actor_system):
    system = await actor_system(Till)
    run, before = system.get(commands, "a"), await system.get(Till, "t").cents()
    await fails(run())
    await fails(run.fork(step="Till/t.take#1"), "compensated")
    await (await run.fork(step="Till.put")).result()
    assert await system.get(Till, "t").cents() == before


async def test_only_a_terminated_original_hands_over_its_compensations(actor_system):
    system = await actor_system()
    done, stopped = system.get(order, "a"), system.get(order, "slow")
    await done()
    await stopped.start()
    await asyncio.sleep(5)
    await fails(stopped.fork(), "still running")
    await fails((await stopped.fork("bad0", step="forks-ship", force=True)).result())
    await stopped.terminate()
    await fails((await done.fork("bad1", step="forks-ship")).result())
    assert effects == ["a", "slow"]
    await fails((await stopped.fork("bad2", step="forks-ship", force=True)).result())
    assert effects[2:] == ["not slow"]


@workflow(name="forks-chain")
async def chain(run: Run) -> list[str]:
    results = []
    for _ in range(4):
        done, _ = await asyncio.wait([asyncio.ensure_future(asyncio.sleep(0, n)) for n in range(20)])
        results.append(await slow(f"{run.id} {run.new_id()} {run.now} {[each.result() for each in done]}", 1))
    await run.wait(Approval)
    return results


async def test_forks_of_forks_replay_after_a_restart(actor_system):
    """temporalio/temporal#5874: signals after the fork point are not applied again."""
    system, expected, earlier = await actor_system(), [], []
    await system.get(chain, "0").start()
    for number, keep in enumerate([0, 1, 2, 3, 3, 2, 1, 3, 0, 2]):
        if number:
            await system.get(chain, str(number - 1)).fork(str(number), step=f"slow#{keep + 1}")
        await reaches(system.get(chain, str(number)), "waiting")
        system = await restarted(actor_system, system)
        await system.get(chain, str(number)).signal(Approval())
        await reaches(system.get(chain, str(number)), "done")
        results, expected = await system.get(chain, str(number)).result(), expected[:keep] + [str(number)] * (4 - keep)
        assert ([each[0] for each in results], results[:keep]) == (expected, earlier[:keep])
        earlier = results
    assert len({each.split()[1] for each in effects}) == len(effects)


@settings(max_examples=50)
@given(st.lists(st.integers(1, 6), max_size=8))
def test_segments_name_the_run_that_produced_each_outcome(keeps):
    segments, producers = (), []
    for number, keep in enumerate(keeps):
        segments = _segments(str(number), Began(1, b"", b"", 0, 1, 0, segments=segments), keep, hands_over=False)
        producers = (producers + [str(number)] * keep)[:keep]
        assert [next(each.id for each in segments if place < each.until) for place in range(keep)] == producers


@workflow(name="forks-timed")
async def timed(run: Run, name: str) -> None:
    async with asyncio.timeout(100):
        await slow("first", 30)
        await (ship("slow") if name == "forks-ship" else run.wait(Approval))


@pytest.mark.parametrize("name", ["forks-ship", "signal Approval"])
@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_a_timeout_keeps_its_remaining_time(actor_system, name, is_cancelled):
    system = await actor_system()
    await system.get(timed, "a").start(name)
    await asyncio.sleep(50)
    if is_cancelled:
        await system.get(timed, "a").cancel()
    await fails(system.get(timed, "a").result())
    system = await restarted(actor_system, system, down_s=7 * 86_400)
    fork, began = await system.get(timed, "a").fork(step=name), asyncio.get_running_loop().time()
    with pytest.raises(RunCancelled, match="time"):
        await fork.result()
    assert asyncio.get_running_loop().time() - began == pytest.approx(70, abs=2)


one = Limit("forks-one", total=Rule(at_once=1))


@workflow(name="forks-limited")
async def limited(run: Run) -> None:
    await take_back("x")
    async with one(run):
        await ship("x")
        await act(run.id)
        await slow(run.id, 5)


@pytest.mark.parametrize("name", [None, "forks-ship", "act"])
async def test_forks_wait_for_permits(actor_system, name):
    """dbos-inc/dbos-transact-py#504: forks bypassed the queue."""
    run = (await actor_system()).get(limited, "a")
    await run()
    for fork in await asyncio.gather(*(run.fork(id, step=name) for id in "bcd")):
        await reaches(fork, "done")
    inside = [each for each in effects if each != "not x"]
    assert (inside[::2], len(inside)) == (inside[1::2], 8)


@workflow(name="forks-child")
async def child(run: Run) -> str:
    return (await run.wait(Approval)).by


@workflow(name="forks-parent")
async def parent(run: Run, id: str = "") -> str:
    await act("x")
    return await run.get(child, id or run.id)()


@pytest.mark.parametrize("name", [None, "forks-child/shared ends"])
async def test_a_fork_never_cancels_a_child_of_its_original_and_gets_its_late_result(actor_system, name):
    """temporalio/temporal#3624 and #10639: an open child blocked a reset, and a finished one was awaited for ever."""
    system = await actor_system()
    run = system.get(parent, "a")
    await run.start("shared")
    await reaches(run, "waiting")
    await run.terminate()
    fork = await run.fork(step=name)
    await reaches(fork, "waiting")
    await fork.cancel()
    await reaches(fork, "refused")
    await system.get(child, "shared").signal(Approval("ann"))
    assert await (await fork.fork(step=name)).result() == "ann"


async def test_a_fork_starts_and_cancels_its_own_child_and_a_parent_ignores_forks(actor_system):
    """temporalio/temporal#725: resetting a child looked like a termination to its parent."""
    system = await actor_system()
    run = system.get(parent, "a")
    await run.start()
    await reaches(run, "waiting")
    assert not (await (await system.get(child, "a").fork(force=True)).status()).parent
    fork = await run.fork("b", step="forks-child/a ends", force=True)
    await reaches(system.get(child, "b"), "waiting")
    await fork.cancel()
    await reaches(system.get(child, "b"), "refused")
    assert (await run.status()).phase == "waiting"


@workflow(name="forks-buggy")
async def buggy(run: Run, size: int = 1, commits: bool = False) -> None:
    await act("x" * size)
    if commits:
        run.commit()
    await act("x" * size)
    await slow(run.id, 1)
    raise KeyError


async def test_a_fork_rewinds_only_to_its_fork_point_and_keeps_a_commit(actor_system):
    run = (await actor_system()).get(buggy, "a")
    await run.start(commits=True)
    await reaches(run, "held")
    fork = await run.fork("b", step="slow", force=True)
    await fails(fork.cancel(), "committed")
    await reaches(fork, "held")
    await fails(fork.rewind("act"), "copied")
    await fork.rewind("slow")
    await reaches(fork, "held")
    assert effects == ["x", "x", "a", "b", "b"]


async def test_the_copy_has_a_size_limit(actor_system):
    run = (await actor_system()).get(buggy, "a")
    await run.start(900_000)
    await reaches(run, "held")
    await fails(run.fork(step="slow", force=True), "exceed")
    assert "KeyError" in (await reaches(await run.fork(step="act#2", force=True), "held")).why


@workflow(name="forks-loop")
async def loop(run: Run) -> None:
    if (await run.wait(Approval)).by == "nobody":
        raise Rejected("not approved")
    await slow("one", 1)
    await slow("two", 20)
    await asyncio.sleep(100)


@pytest.mark.parametrize("after_s", [10, 50])
@pytest.mark.parametrize("action", ["cancel", "terminate"])
async def test_a_name_means_the_last_such_step_whether_or_not_it_has_finished(actor_system, action, after_s):
    run = (await actor_system()).get(loop, "a")
    await run.signal(Approval(), start=run.start())
    await asyncio.sleep(after_s)
    await getattr(run, action)()
    await fails(run.result())
    await (await run.fork(step="slow")).result()
    assert effects[2:] == ["two"]


async def test_a_fork_from_a_signal_waits_for_a_new_one(actor_system):
    run = (await actor_system()).get(loop, "a")
    await run.start()
    await reaches(run, "waiting")
    await run.signal(Approval("nobody"))
    await fails(run.result())
    await reaches(await run.fork(step="signal Approval"), "waiting")


@workflow(name="forks-brief", keep=timedelta(hours=1))
async def brief(run: Run, count: int) -> str:
    if count:
        run.again(brief, count - 1)
    first = await act(run.id)
    return first + (await run.wait(Approval)).by


@workflow(name="forks-relay")
async def relay(run: Run) -> None:
    await run.get(brief, "a").start(2)
    await act("x")
    await run.get(brief, "a").relay()


async def test_a_fork_outlives_its_original_but_never_waits_for_a_removed_child(actor_system):
    system = await actor_system()
    await system.get(relay, "r").start()
    await reaches(system.get(brief, "a"), "waiting")
    await system.get(brief, "a").signal(Approval())
    await system.get(relay, "r").result()
    await system.get(brief, "a").fork("b", step="signal Approval")
    system = await restarted(actor_system, system, down_s=30 * 86_400)
    await reaches(system.get(brief, "a"), "")
    fork = await system.get(brief, "a").fork("b", step="signal Approval")
    await fork.signal(Approval("!"))
    assert await fork.result() == "a!"
    await fails(system.get(relay, "r").fork(step="act", force=True), "forks-brief/a.*removed")


def test_a_client_forks_and_terminates():
    with Client(lambda: ActorSystem(shards=4)) as client:
        run = client.get(order, "a")
        client(run())
        assert client(client(run.fork("b", step="forks-ship")).result())[1:] == ("b", "a")
        assert client(run.terminate(descendants=True)) == []


@step(name="forks-render", on=Workers("forks-pool"))
async def render() -> dict[str, str]:
    await asyncio.sleep(10)
    return dict(current_context())


async def test_forks_queue_in_a_pool_with_the_context_of_their_original(actor_system):
    @workflow(name="forks-rendering")
    async def rendering(run: Run) -> dict[str, str]:
        await act(current_context()["tenant"])
        return await render()

    system = await actor_system()
    async with Worker(system, {"forks-pool": 1}):
        run = system.get(rendering, "r")
        with context(tenant="acme"):
            await run()
        began_s = asyncio.get_running_loop().time()
        with context(operator="ann"):
            forks = [await run.fork(step=name) for name in (None, "forks-render", "forks-render")]
        assert [await each.result() for each in forks] == [{"tenant": "acme"}] * 3
        assert asyncio.get_running_loop().time() - began_s >= 30
