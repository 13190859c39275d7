"""A caller asks a running workflow, and always learns what became of its request."""

import asyncio
from dataclasses import dataclass, make_dataclass
from datetime import timedelta

import msgspec
import pydantic
import pytest

from actorkit import (
    IdempotencyKeyReused,
    OutcomeUnknown,
    Overloaded,
    Rejected,
    Request,
    Run,
    RunEnded,
    Unanswered,
    workflow,
)
from actorkit.errors import DeclarationError
from actorkit.workflow.storage.entity import RunEntity
from actorkit.workflow.storage.stored_state import stored_state
from tests.workflow.kit import Approval, act, effects, no_effects, reaches, restarted, slow  # noqa: F401

bugs = set()


@pytest.fixture(autouse=True)
def _no_bugs():
    bugs.clear()


@dataclass
class Rename(Request[str]):
    title: str
    seconds: float = 0.0


class NoTitle(Rejected, code="requests.no-title"):
    pass


async def renames(run):
    while True:
        async with run.receive(Rename) as request:
            title = request.value.title
            if not title:
                raise NoTitle("A title cannot be empty.")
            await slow(title, request.value.seconds)
            assert "before" not in bugs
            if "silent" not in bugs:
                request.reply(title.upper())
        assert "after" not in bugs


@workflow(name="requests-film", keep=timedelta(days=2))
async def film(run: Run, round: int = 0) -> int:
    async with asyncio.TaskGroup() as tasks:
        serving = tasks.create_task(renames(run))
        approval = await run.wait(Approval)
        serving.cancel()
    if approval.by == "again":
        run.again(film, round + 1)
    return round


async def started(actor_system):
    system = await actor_system()
    run = system.get(film, "f")
    await run.start()
    return system, run


async def sent(run, request, **options):
    """Return the task of a request, once the run has stored it."""
    task = asyncio.create_task(run.ask(request, **{"deadline_s": 3600, **options}))
    await asyncio.sleep(1)
    return task


async def test_a_request_gets_a_reply_or_a_rejection_and_the_run_goes_on(actor_system):
    _, run = await started(actor_system)
    assert "request Rename" in (await reaches(run, "waiting")).waiting_for
    began_s = asyncio.get_running_loop().time()
    assert await run.ask(Rename("a")) == "A"
    with pytest.raises(NoTitle):
        await run.ask(Rename(""))
    assert await asyncio.gather(*(run.ask(Rename(title)) for title in "bcd")) == ["B", "C", "D"]
    assert effects == ["a", "b", "c", "d"]
    assert asyncio.get_running_loop().time() - began_s < 0.1, "no caller had to poll"


async def test_a_key_gives_the_first_answer_after_again_a_restart_and_the_end(actor_system):
    """Temporal's update ids do not cross continue-as-new."""
    system, run = await started(actor_system)
    twice = [run.ask(Rename("a", 1), idempotency_key="k") for _ in range(2)]
    assert await asyncio.gather(*twice) == ["A", "A"]
    for by in ("again", "again", "end"):
        await asyncio.sleep(4 * 3600)
        await run.signal(Approval(by))
        system = await restarted(actor_system, system)
        run = system.get(film, "f")
        assert await run.ask(Rename("a", 1), idempotency_key="k") == "A"
    assert (await run.result(), effects) == (2, ["a"])
    with pytest.raises(IdempotencyKeyReused):
        await run.ask(Rename("b"), idempotency_key="k")
    with pytest.raises(RunEnded):
        await run.ask(Rename("b"))


@pytest.mark.parametrize("end", ["return", "cancel", "terminate", "replace"])
async def test_the_end_of_a_run_tells_each_caller_whether_its_request_was_received(actor_system, end):
    """temporalio/features#467, temporalio/temporal#6375: updates in flight were dropped."""
    _, run = await started(actor_system)
    first, second = await sent(run, Rename("a", 100)), await sent(run, Rename("b"))
    await (run.signal(Approval()) if end == "return" else getattr(run, end)())
    assert [type(each) for each in await asyncio.gather(first, second, return_exceptions=True)] == [
        Unanswered,
        RunEnded,
    ]
    assert "b" not in effects


async def test_again_inside_the_block_closes_that_request_and_keeps_the_others(actor_system):
    """temporalio/sdk-python#1708: the update hung."""

    @workflow(name="requests-restarts")
    async def restarts(run: Run, is_first: bool) -> None:
        async with run.receive(Rename) as request:
            await asyncio.sleep(10)
            if is_first:
                run.again(restarts, False)
            request.reply(request.value.title)

    run = (await actor_system()).get(restarts, "r")
    first, second = await sent(run, Rename("a"), start=run.start(True)), await sent(run, Rename("b"))
    with pytest.raises(Unanswered):
        await first
    assert await second == "b"


async def test_a_request_after_replace_is_for_the_new_run_unless_that_is_replaced_too(actor_system):
    _, run = await started(actor_system)
    await run.pause()
    await reaches(run, "paused")
    await run.replace(1)
    dropped = await sent(run, Rename("a"))
    await run.replace(2)
    with pytest.raises(RunEnded):
        await dropped
    kept = await sent(run, Rename("b"))
    await run.resume()
    assert (await kept, effects) == ("B", ["b"])


@pytest.mark.parametrize("bug", ["before", "silent"])
async def test_a_held_run_keeps_its_requests_for_the_fixed_code(actor_system, bug):
    _, run = await started(actor_system)
    bugs.add(bug)
    asked = await sent(run, Rename("a"))
    await reaches(run, "held")
    assert not asked.done()
    bugs.clear()
    await run.resume()
    assert (await asked, effects) == ("A", ["a"])


async def test_an_error_that_the_function_catches_closes_the_request(actor_system):
    @workflow(name="requests-catches")
    async def catches(run: Run) -> None:
        try:
            async with run.receive(Rename):
                raise KeyError
        except KeyError:
            await run.wait(Approval)

    run = (await actor_system()).get(catches, "c")
    with pytest.raises(Unanswered, match="KeyError"):
        await run.ask(Rename("a"), start=run.start())


@pytest.mark.parametrize("to", ["request Rename", "slow"])
async def test_rewinding_past_an_answer_needs_force_and_keeps_the_answer(actor_system, to):
    _, run = await started(actor_system)
    bugs.add("after")
    assert await run.ask(Rename("a"), idempotency_key="k") == "A"
    await reaches(run, "held")
    bugs.clear()
    with pytest.raises(Rejected, match="force"):
        await run.rewind(to)
    await run.rewind(to, force=True)
    assert [await run.ask(Rename("b")), await run.ask(Rename("a"), idempotency_key="k")] == ["B", "A"]
    assert effects == ["a", "a", "b"]


async def test_a_rewound_request_never_counts_as_without_effect(actor_system):
    _, run = await started(actor_system)
    bugs.add("before")
    asked = await sent(run, Rename("a"))
    await run.pause()
    await run.rewind("request Rename")
    await reaches(run, "paused")
    await run.terminate()
    with pytest.raises(Unanswered):
        await asked


async def test_a_start_and_its_request_or_signal_are_one_commit(actor_system):
    system, appends = await actor_system(), []
    system.region.subscribe(committed=lambda append, _: appends.append([event.type for event in append.events]))
    run = system.get(film, "f")
    with pytest.raises(Rejected, match="never started"):
        await run.ask(Rename("a"))
    for title in "ab":
        assert await run.ask(Rename(title), start=run.with_attributes(by=title).start(7)) == title.upper()
    assert (await run.status()).attributes == {"by": "a"}
    with pytest.raises(Rejected, match="other arguments"):
        await run.ask(Rename("c"), start=run.start(8))
    other = system.get(film, "g")
    for _ in range(2):
        await other.signal.options(idempotency_key="k")(Approval(), start=other.start(3))
        assert await other.result() == 3
    assert [each for each in appends if "Began" in each] == [["Began", "Signalled"]] * 2
    assert effects == ["a", "b"]


async def test_a_long_run_answers_early(actor_system):
    class Accept(msgspec.Struct, Request[None]):
        pass

    class Count(pydantic.BaseModel, Request[list[int]]):
        to: int

    @workflow(name="requests-early")
    async def early(run: Run) -> None:
        async with run.receive(Accept):
            await act("checked")
        async with run.receive(Count) as request:
            request.reply(list(range(request.value.to)))
            await slow("done", 600)
            raise NoTitle("After the reply, this rejects the run.")

    run = (await actor_system()).get(early, "e")
    assert await run.ask(Accept(), start=run.start()) is None
    assert (await run.ask(Count(to=2)), effects) == ([0, 1], ["checked"])
    with pytest.raises(NoTitle):
        await run.result()


async def test_a_request_outlives_its_callers_deadline_and_a_restart(actor_system):
    system, run = await started(actor_system)
    with pytest.raises(OutcomeUnknown):
        await run.ask(Rename("a", 100), idempotency_key="k")
    run = (await restarted(actor_system, system)).get(film, "f")
    assert await run.ask(Rename("a", 100), idempotency_key="k", deadline_s=200) == "A"
    assert effects == ["a cancelled", "a"]


async def test_a_workflow_asks_another_once_through_a_restart(actor_system):
    @workflow(name="requests-asker")
    async def asker(run: Run) -> str:
        child = run.get(film, "child")
        return await child.ask(Rename("a", 100), start=child.start())

    system = await actor_system()
    await system.get(asker, "p").start()
    await asyncio.sleep(5)
    system = await restarted(actor_system, system)
    assert await system.get(asker, "p").result() == "A"
    assert (await reaches(system.get(film, "child"), "waiting")).parent == "requests-asker/p"
    assert effects == ["a cancelled", "a"]


async def test_a_request_of_another_version_is_rejected_and_holds_nothing(actor_system):
    _, run = await started(actor_system)
    other = make_dataclass("Rename", [("title", int)], bases=(Request[str],))
    with pytest.raises(Rejected, match="does not match"):
        await run.ask(other(5))
    assert await run.ask(Rename("a")) == "A"


async def test_open_requests_are_bounded_and_closed_ones_leave_the_state(actor_system):
    """temporalio/temporal#4307: updates in flight had no limit."""
    system, run = await started(actor_system)
    await run.pause()
    asked = asyncio.gather(*(run.ask(Rename("")) for _ in range(500)), return_exceptions=True)
    await asyncio.sleep(0.01)
    with pytest.raises(Overloaded):
        await run.ask(Rename("a"), idempotency_key="k")
    await run.resume()
    assert {type(each) for each in await asked} == {NoTitle}
    assert await run.ask(Rename("a"), idempotency_key="k") == "A"
    state = await stored_state(system.store, RunEntity, "requests-film/f")
    assert (state.requests, state.signals) == ({}, [])


async def test_misuse_is_named(actor_system):
    system, run = await started(actor_system)
    with pytest.raises(DeclarationError, match="Approval"):
        run.ask(Approval())
    with pytest.raises(TypeError, match="ask"):
        run.signal(Rename("a"))
    for start in (system.get(film, "other").start(), run.cancel(), False):
        with pytest.raises(TypeError, match="start="):
            run.ask(Rename("a"), start=start)


async def test_a_start_is_used_once_and_a_repeated_one_joins_the_open_request(actor_system):
    """temporalio/sdk-python#714, temporalio/temporal#6722 and #7693."""
    run = (await actor_system()).get(film, "f")
    start = run.start()
    first = await sent(run, Rename("a", 10), start=start, idempotency_key="k")
    with pytest.raises(TypeError, match="start="):
        run.ask(Rename("a", 10), start=start)
    assert await run.ask(Rename("a", 10), start=run.start(), idempotency_key="k") == await first == "A"
    await run.terminate()
    assert (await run.ask(Rename("a", 10), start=run.start(), idempotency_key="k"), effects) == ("A", ["a"])


async def test_a_request_reaches_a_run_that_has_to_be_replayed(actor_system):
    """temporalio/sdk-python#848 lost such an update, and sdk-rust#943 failed on the next replay."""
    system, _ = await started(actor_system)
    for title in "abc":
        system = await restarted(actor_system, system)
        assert await system.get(film, "f").ask(Rename(title)) == title.upper()
    assert effects == ["a", "b", "c"]
