"""A signal that was accepted can be received: after its deadline, and by a wait for one of several classes."""

import asyncio
import typing
from contextlib import suppress
from dataclasses import dataclass

import pytest

from actorkit import Rejected, Run, workflow
from actorkit.workflow.storage import transitions
from tests.workflow.kit import Approval, act, effects, no_effects, reaches, restarted, slow, take_back

__all__ = ["no_effects"]


@dataclass
class Refusal:
    by: str


@dataclass
class FinalApproval(Approval):
    pass


async def with_timeout(run, left_s):
    async with asyncio.timeout(left_s):
        return await run.wait(Approval)


async def with_wait_for(run, left_s):
    return await asyncio.wait_for(run.wait(Approval | Refusal), left_s)


async def with_wait(run, left_s):
    task = asyncio.create_task(run.wait(Approval))
    await asyncio.wait([task], timeout=left_s)
    if task.cancel():
        raise TimeoutError
    return task.result()


async def with_gather(run, left_s):
    async with asyncio.timeout_at(asyncio.get_running_loop().time() + left_s):
        [approval] = await asyncio.gather(run.wait(Approval))
    return approval


WAYS = {each.__name__: each for each in (with_timeout, with_wait_for, with_wait, with_gather)}


@workflow(name="pending-offer")
async def offer(run: Run, way: str) -> str:
    deadline_s = run.now.timestamp() + 50
    await slow("mail", 100)
    try:
        answer = (await WAYS[way](run, deadline_s - run.now.timestamp())).by
    except TimeoutError:
        answer = "expired"
    await act(answer)
    await run.wait(bool)
    return answer


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize(("sent_s", "answer"), [(10, "eve"), (70, "expired"), (110, "expired")])
async def test_only_an_answer_that_came_in_time_beats_a_deadline_that_has_passed(actor_system, way, sent_s, answer):
    system = await actor_system()
    run = system.get(offer, "r")
    await run.start(way)
    await asyncio.sleep(sent_s)
    await run.signal(Approval("eve"))
    await reaches(run, "waiting")
    run = (await restarted(actor_system, system)).get(offer, "r")
    await run.signal(True)
    assert await run.result() == answer
    assert effects == ["mail", answer]


@workflow(name="pending-batch")
async def batch(run: Run) -> list[int]:
    await asyncio.sleep(100)
    numbers = []
    with suppress(TimeoutError):
        while True:
            async with asyncio.timeout(0):
                numbers.append(await run.wait(int))
    with suppress(TimeoutError):
        async with asyncio.timeout(0):
            await asyncio.gather(run.wait(int), act("too late"))
    return numbers


async def test_timeouts_of_zero_collect_the_pending_signals_and_start_no_step(actor_system):
    run = (await actor_system()).get(batch, "r")
    await run.start()
    for number in range(20):
        await run.signal(number)
    assert await run.result() == list(range(20))
    assert effects == []


@workflow(name="pending-helper")
async def through_a_helper(run: Run) -> list[str]:
    async def approved():
        return await run.wait(Approval)

    await asyncio.sleep(100)
    seen = []
    try:
        await asyncio.wait_for(approved(), timeout=0)
    except TimeoutError:
        seen.append("missed")
    approval = await asyncio.wait_for(run.wait(Approval), timeout=0)
    return [*seen, approval.by]


async def test_a_helper_under_a_passed_deadline_leaves_the_signal_pending(actor_system):
    run = (await actor_system()).get(through_a_helper, "r")
    await run.signal(Approval("eve"), start=run.start())
    assert await run.result() == ["missed", "eve"]


async def test_a_run_that_0_7_0_has_begun_keeps_the_rules_of_that_release(actor_system, monkeypatch):
    with monkeypatch.context() as patches:
        patches.setattr(transitions, "RULES", 3)
        run = (await actor_system()).get(batch, "r")
        await run.signal(1, start=run.start())
    assert await run.result() == []


async def test_a_fork_from_the_start_has_the_rules_of_a_new_run(actor_system, monkeypatch):
    run = (await actor_system()).get(batch, "r")
    with monkeypatch.context() as patches:
        patches.setattr(transitions, "RULES", 3)
        await run()
    fork = await run.fork("f")
    await fork.signal(1)
    assert await fork.result() == [1]


@workflow(name="pending-panel")
async def panel(run: Run) -> list[str]:
    with suppress(TimeoutError):
        await asyncio.wait_for(run.wait(Approval | Refusal), 10)
    await asyncio.sleep(100)
    votes = [await run.wait(Approval | Refusal), await run.wait(typing.Union[Approval, Refusal])]  # noqa: UP007
    votes.append(await run.wait(Approval | Refusal, about="budget"))
    return [repr(vote) for vote in votes]


async def test_a_union_takes_the_oldest_signal_of_its_classes_and_leaves_the_others(actor_system):
    system = await actor_system()
    run = system.get(panel, "r")
    await run.start()
    await asyncio.sleep(50)
    await run.signal(Refusal("ann"))
    await run.signal(Approval("bob"))
    await asyncio.sleep(100)
    assert (await run.status()).waiting_for == ("signal Approval about 'budget'", "signal Refusal about 'budget'")
    run = (await restarted(actor_system, system)).get(panel, "r")
    with pytest.raises(Rejected):
        await run.signal(Refusal("eve"), about="lunch")
    await run.signal(Refusal("eve"), about="budget")
    assert await run.result() == ["Refusal(by='ann')", "Approval(by='bob')", "Refusal(by='eve')"]


@workflow(name="pending-undone")
async def undone(run: Run) -> None:
    await run.do(run.wait(Approval | Refusal), undo=lambda vote: take_back(vote.by))
    raise Rejected("no")


@pytest.mark.parametrize("vote", [Approval("eve"), Refusal("eve")])
async def test_a_wait_for_a_union_is_compensated_with_its_signal(actor_system, vote):
    run = (await actor_system()).get(undone, "r")
    await run.signal(vote, start=run.start())
    await reaches(run, "refused")
    assert effects == ["not eve"]


@workflow(name="pending-lists")
async def lists(run: Run) -> None:
    await run.wait(list[int] | list[str])


async def test_a_union_of_two_classes_of_one_name_holds_the_run(actor_system):
    run = (await actor_system()).get(lists, "r")
    await run.start()
    assert "list[int] | list[str]" in (await reaches(run, "held")).why


async def test_the_status_names_a_pending_signal_that_no_wait_matches(actor_system):
    run = (await actor_system()).get(undone, "r")
    await run.start()
    assert (await reaches(run, "waiting")).why == ""
    await run.signal(FinalApproval("eve"))
    assert "FinalApproval" in (await reaches(run, "waiting")).why


@workflow(name="pending-faulty")
async def faulty(run: Run) -> None:
    try:
        int("x")
    finally:
        await run.wait(str | bool)


async def test_a_bug_holds_the_run_before_a_wait_for_a_union_in_its_finally_block(actor_system):
    run = (await actor_system()).get(faulty, "r")
    await run.start()
    assert "ValueError" in (await reaches(run, "held")).why


@workflow(name="pending-unlimited")
async def unlimited(run: Run) -> bool:
    async def give_up():
        return asyncio.create_task(run.wait(str)).cancel()

    return await asyncio.wait_for(give_up(), None)


async def test_a_helper_in_wait_for_without_a_timeout_cancels_a_new_wait(actor_system):
    assert await asyncio.wait_for((await actor_system()).get(unlimited, "r")(), 10)
