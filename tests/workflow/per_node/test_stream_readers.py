"""What readers get when parts are in flight, withdrawn or rewound."""

import asyncio
import pickle
from datetime import timedelta

import msgspec
import pytest

from actorkit import Part, Rejected, Run, publish, step, workflow
from actorkit.workflow import output as parts
from tests.workflow.kit import Approval, reaches, restarted, slow

pytestmark = pytest.mark.thorough


scripts = []
"""The parts of the next attempts. An attempt fails at ``None``."""


@step(name="readers-recite")
async def recite(channel: str = "") -> str:
    script = scripts.pop(0)
    for value in script:
        if value is None:
            raise OSError("cut off")
        publish(value, channel=channel)
        await asyncio.sleep(1)
    return str(script[-1])[:10] if script else ""


@workflow(name="readers-recital")
async def recital(run: Run, waits: bool = False) -> None:
    await recite()
    if waits:
        await run.wait(Approval)


async def received(run, **options):
    return [part async for part in run.parts(**options)]


async def test_a_part_that_is_being_stored_is_not_skipped(actor_system):
    @workflow(name="readers-progress")
    async def progress(run: Run) -> None:
        for n in range(5):
            await slow("step", 10)  # as long as a reader's poll
            run.publish(n)

    run = (await actor_system()).get(progress, "r")
    await run.start()
    assert await received(run) == list(enumerate(range(5)))


@pytest.mark.parametrize(("value", "empty"), [("a", ""), (b"a", b""), (1, "")])
async def test_a_placeholder_withdraws_parts_that_nothing_replaces(actor_system, value, empty):
    scripts[:] = [[value, value, None], []]
    run = (await actor_system()).get(recital, "r")
    await run.start()
    live = await received(run)
    assert live == [(0, value), (1, value), (0, empty)]
    assert [part.is_placeholder for part in live] == [False, False, True]
    assert await received(run) == await received(run, after=live[-1].resume_token) == []


async def test_a_reader_learns_of_withdrawn_parts_while_the_run_waits(actor_system):
    scripts[:] = [["a", None], []]
    run = (await actor_system()).get(recital, "r")
    await run.start(waits=True)
    reader = run.parts()
    async with asyncio.timeout(15):
        assert [await anext(reader), await anext(reader)] == [(0, "a"), (0, "")]
    await reader.aclose()


async def test_termination_withdraws_the_parts_of_the_running_step(actor_system):
    @workflow(name="readers-terminated")
    async def terminated(run: Run) -> None:
        run.publish("intro")
        await recite()

    scripts[:] = [list("abcdefgh")]
    run = (await actor_system()).get(terminated, "r")
    await run.start()
    reading = asyncio.create_task(received(run))
    await asyncio.sleep(1.5)
    await run.terminate()
    values = []
    for part in await reading:
        values[part.offset :] = [] if part.is_placeholder else [part]
    assert values == await received(run)


async def test_a_token_detects_a_retry_and_repeats_nothing_without_one(actor_system):
    scripts[:] = [["a", "b", "c", None], ["x", "y"]]
    run = (await actor_system()).get(recital, "r")
    await run.start()
    last = ""
    for expected in enumerate("ab"):
        reader = run.parts(after=last)
        part = await anext(reader)
        await reader.aclose()
        assert part == expected
        last = part.resume_token
    await run.result()
    rest = await received(run, after=last)
    assert rest == [(0, "x"), (1, "y")]
    assert await received(run, after=rest[0].resume_token) == [(1, "y")]
    assert await received(run, after=rest[1].resume_token) == []
    assert await received(run, after="0") == await received(run, after=10**30) == rest


@pytest.mark.parametrize("intro", ["", "12"])
@pytest.mark.parametrize("again", ["", "x", "wxyz"])
@pytest.mark.parametrize("cause", ["retry", "restart"])
async def test_a_reader_that_resumes_by_offset_never_joins_two_attempts(actor_system, intro, again, cause):
    @workflow(name="readers-twice")
    async def twice(run: Run) -> None:
        await recite()
        await recite()

    scripts[:] = [intro, [*"a" * 60, None], again]
    system = await actor_system()
    await system.get(twice, "r").start()
    reader = system.get(twice, "r").parts()
    values = [(await anext(reader)).value for _ in range(len(intro) + 2)]
    await reader.aclose()
    if cause == "restart":
        system = await restarted(actor_system, system)
    await system.get(twice, "r").result()
    rest = await received(system.get(twice, "r"), after=len(values) - 1)
    for part in rest:
        values[part.offset :] = [part.value]
    assert "".join(values) == intro + again
    assert len(rest) == max(len(again), 1)


async def test_a_reader_is_told_that_its_run_was_removed(actor_system):
    @workflow(name="readers-brief", keep=timedelta(hours=1))
    async def brief(run: Run) -> None:
        run.publish("a")

    run = (await actor_system()).get(brief, "r")
    early = asyncio.create_task(received(run, after=5))
    await asyncio.sleep(30)
    await run()
    [part] = await received(run)
    assert await early == [part]
    await asyncio.sleep(3 * 24 * 3600)
    with pytest.raises(Rejected, match=r"readers-brief/r .* removed"):
        await received(run, after=part.resume_token)


@pytest.mark.parametrize("after", ["abc", "1-2-0_", "1-1-a\nb", "9" * 5000, "٣", None])
async def test_an_invalid_token_is_rejected(actor_system, after):
    with pytest.raises(ValueError, match="resume_token"):
        (await actor_system()).get(recital, "r").parts(after=after)


def test_a_part_is_a_pair():
    part = Part(offset=3, value="a")
    part.resume_token = "4-4-0_"
    assert (tuple(part), repr(part)) == ((3, "a"), "Part(offset=3, value='a')")
    assert msgspec.json.decode(msgspec.json.encode(part), type=Part) == part
    assert pickle.loads(pickle.dumps(part)).resume_token == "4-4-0_"


@workflow(name="readers-asking")
async def asking(run: Run) -> int:
    run.publish("untouched", channel="aside")
    await recite()
    run.publish("thinking")
    reply = await recite()
    run.publish(f"parsing {reply}")
    return int(reply)


@pytest.mark.parametrize("has_marks", [True, False], ids=["marked", "stored by 0.2.0"])
async def test_a_rewind_replaces_the_parts_of_the_dropped_steps(actor_system, monkeypatch, has_marks):
    large = [letter * 60_000 for letter in "abcdefghijkl"]  # more than an event or a page holds
    scripts[:] = [large, [*large, "seven"], ["7"]]
    system = await actor_system()
    with monkeypatch.context() as patch:
        if not has_marks:
            whole = parts.ChannelParts
            patch.setattr(parts, "ChannelParts", lambda *fields: whole(*fields[:3]))
        await system.get(asking, "r").start()
        await reaches(system.get(asking, "r"), "held")
    run = (await restarted(actor_system, system)).get(asking, "r")
    await reaches(run, "held")
    live, aside = asyncio.create_task(received(run)), asyncio.create_task(received(run, channel="aside"))
    await asyncio.sleep(1)
    await run.rewind("readers-recite")
    assert await run.result() == 7
    kept = list(enumerate([*large, "thinking"]))
    new = [(13, "7"), (14, "parsing 7")]
    assert await received(run) == kept + new
    assert await live == [*kept, *enumerate([*large, "seven", "parsing seven"], 13), *new]
    assert await aside == [(0, "untouched")]


async def test_a_rewind_keeps_the_parts_of_earlier_rounds(actor_system):
    @workflow(name="readers-rounds")
    async def rounds(run: Run, left: int) -> None:
        run.publish(f"round {left}")
        int(await recite())
        if left:
            run.again(rounds, left - 1)

    scripts[:] = [["bad"], ["1"], ["worse"], ["2"]]
    run = (await actor_system()).get(rounds, "r")
    await run.start(1)
    for _ in range(2):
        await reaches(run, "held")
        await run.rewind("readers-recite")
    assert await received(run) == list(enumerate(["round 1", "1", "round 0", "2"]))


async def test_readers_on_a_surviving_node_follow_a_crash(simulated_cluster):
    cluster = await simulated_cluster(nodes=2)
    await asyncio.sleep(10)
    survivor = cluster.node("node-1")
    id = next(str(n) for n in range(100) if not survivor.system.region.shard_of(f"readers-recital/{n}").direct)
    scripts[:] = [list("abcdefgh"), ["x"]]
    await cluster.get(recital, id).start()
    reading = asyncio.create_task(
        cluster.world.spawn(survivor.process, received(survivor.system.get(recital, id)), name="r")
    )
    await asyncio.sleep(1.5)
    cluster.crash("node-2")
    assert await reading == [(0, "a"), (1, "b"), (0, "x")]
