"""Signals and timers: none is lost, and they take effect in the order in which they happened."""

import asyncio
import math

import pytest

from actorkit import ActorSystem, Rejected, Run, RunCancelled, workflow
from tests.workflow.kit import Approval, act, effects, no_effects, reaches, restarted, settings, slow, take_back

__all__ = ["no_effects"]


@workflow(name="signals-nag")
async def nag(run: Run, second: str) -> str:
    for about in ("manager", second):
        try:
            async with asyncio.timeout(3600):
                return (await run.wait(Approval, about=about)).by
        except TimeoutError:
            await act("nag")
    return "nobody"


@pytest.mark.parametrize("second", ["manager", "director"])
async def test_a_wait_that_timed_out_consumes_no_signal(actor_system, second):
    run = (await actor_system()).get(nag, "r")
    await run.start(second)
    await asyncio.sleep(4000)
    await run.signal(Approval("eve"), about=second)
    assert (await run.result(), effects) == ("eve", ["nag"])


@workflow(name="signals-both")
async def both(run: Run) -> list[str]:
    async with asyncio.timeout(86_400):
        approvals = await asyncio.gather(run.wait(Approval, about="contract"), run.wait(Approval, about="budget"))
    return [approval.by for approval in approvals]


async def test_waits_of_one_type_about_different_things_are_shown_and_served(actor_system):
    system = await actor_system()
    run = system.get(both, "r")
    await run.start()
    *signals, timer = (await reaches(run, "waiting")).waiting_for
    assert signals == ["signal Approval about 'contract'", "signal Approval about 'budget'"]
    assert timer.startswith("timer at 20")
    [row] = await system.store.read_runs("signals-both", "waiting", limit=9)
    assert row.why == f"waits for {', '.join(signals)}, {timer}"
    with pytest.raises(Rejected, match="about something else"):
        await run.signal(Approval(), about="lunch")
    await run.signal(Approval("ann"), about="budget")
    await run.signal(Approval("bob"), about="contract")
    assert await run.result() == ["bob", "ann"]


@workflow(name="signals-offer")
async def offer(run: Run, limit_s: float) -> str:
    try:
        async with asyncio.timeout(limit_s):
            return (await run.wait(Approval)).by
    except TimeoutError:
        return "expired"


@workflow(name="signals-blocker")
async def blocker(run: Run) -> None:
    await slow("blocker", 200)


@pytest.mark.parametrize(("sent_s", "result"), [(50, "eve"), (150, "expired")])
async def test_a_run_that_is_executed_late_sees_signal_and_deadline_in_order(actor_system, sent_s, result):
    system = await actor_system(settings=settings(runs_max=1))
    run = system.get(offer, "r")
    await run.start(100)
    await reaches(run, "waiting")
    await system.get(blocker, "b").start()
    await asyncio.sleep(sent_s)
    await run.signal(Approval("eve"))
    assert await run.result() == result
    assert effects == ["blocker"]


@workflow(name="signals-nap")
async def nap(run: Run) -> str:
    async with asyncio.timeout(100):
        await asyncio.sleep(50)
    return "rested"


async def test_timers_that_came_due_during_downtime_fire_one_by_one(actor_system):
    system = await actor_system()
    await system.get(nap, "r").start()
    await reaches(system.get(nap, "r"), "waiting")
    system = await restarted(actor_system, system, down_s=1000)
    assert await system.get(nap, "r").result() == "rested"


@pytest.mark.parametrize("limit_s", [3.2e9, 1e12, 1e300, math.inf])
async def test_a_timer_beyond_any_date_means_never(actor_system, limit_s):
    system = await actor_system()
    run = system.get(offer, "r")
    await run.start(limit_s)
    await asyncio.sleep(60)
    assert ((await run.status()).phase, system.runner.begun) == ("waiting", 1)
    await run.signal(Approval("eve"))
    assert await run.result() == "eve"


@workflow(name="signals-two")
async def two(run: Run, name: str) -> list[str]:
    await run.do(act(name), undo=slow(f"not {name}", 10))
    return [name, *[(await run.wait(Approval)).by for _ in range(2)]]


async def test_signal_replace_and_cancel_count_once_under_an_idempotency_key(actor_system):
    run = (await actor_system()).get(two, "r")
    await run.start("old")
    for _ in range(2):
        await reaches(run, "waiting")
        await run.replace.options(idempotency_key="replace")("new")
    for by in ("ann", "ann", "bob"):
        await run.signal.options(idempotency_key=by)(Approval(by))
    assert await run.result() == ["new", "ann", "bob"]
    assert effects == ["old", "not old", "new"]
    await run.replace("last")
    for _ in range(2):
        await run.cancel.options(idempotency_key="cancel")()
        await reaches(run, "refused")


async def test_result_and_signals_after_replace_belong_to_the_new_run(actor_system):
    run = (await actor_system()).get(two, "r")
    earlier = asyncio.ensure_future(run("old"))
    await reaches(run, "waiting")
    await run.replace("new")
    await run.signal(Approval("ann"))
    await run.signal(Approval("bob"))
    assert await asyncio.gather(run.result(), run("new")) == [["new", "ann", "bob"]] * 2
    with pytest.raises(RunCancelled):
        await earlier


@workflow(name="signals-chat")
async def chat(run: Run, seconds: float) -> float:
    await run.do(act(run.id), undo=take_back)
    await asyncio.sleep(seconds)
    return seconds


async def test_callers_on_every_node_get_the_end_of_the_run_that_they_asked_for(tmp_path):
    url = f"sqlite:///{tmp_path}/runs.db"
    async with ActorSystem(url, shards=1) as owner, ActorSystem(url, owns=False) as client, asyncio.timeout(60):
        run = client.get(chat, "r")
        earlier = asyncio.ensure_future(run(1e6))
        while not owner.runner.ends._followed:
            await run.status()
        await run.replace(0.01)
        assert await run.result() == 0.01
        with pytest.raises(RunCancelled):
            await earlier


@workflow(name="signals-watch")
async def watch(run: Run, what: str) -> str:
    run.commit()
    await act(what)
    await asyncio.sleep(60)
    if what == "old":
        run.again(watch, what)
    return what


async def test_replace_ends_a_committed_run_that_loops_with_again(actor_system):
    run = (await actor_system()).get(watch, "r")
    await run.start("old")
    await asyncio.sleep(90)
    await run.replace("new")
    assert (await run.result(), effects) == ("new", ["old", "old", "new"])


@workflow(name="signals-rounds")
async def rounds(run: Run) -> None:
    attempt = asyncio.create_task(run.do(slow("attempt", 100), undo=slow("compensation", 100)))
    await asyncio.wait([attempt], timeout=1)
    run.again(rounds)


async def test_a_cancellation_between_two_rounds_ends_the_run(actor_system):
    run = (await actor_system()).get(rounds, "r")
    await run.start()
    await asyncio.sleep(50)
    await run.cancel()
    await reaches(run, "refused")
    assert effects == ["attempt cancelled", "compensation"]


async def test_large_pending_signals_are_rejected_before_they_block_the_run(actor_system):
    run = (await actor_system()).get(offer, "r")
    await run.start(100)
    await run.signal(bytes(600_000))
    with pytest.raises(Rejected, match=r"pending signals .* bytes"):
        await run.signal(bytes(600_000))
    await run.signal(Approval("eve"))
    assert await run.result() == "eve"


@workflow(name="signals-speaker")
async def speaker(run: Run) -> None:
    run.publish("hello")


async def test_parts_waits_for_a_run_that_has_not_started(actor_system):
    run = (await actor_system()).get(speaker, "r")

    async def listen():
        return [part.value async for part in run.parts()]

    listening = asyncio.ensure_future(listen())
    await asyncio.sleep(65)
    await run.start()
    async with asyncio.timeout(1):
        assert await listening == ["hello"]
