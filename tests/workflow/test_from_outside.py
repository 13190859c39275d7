"""Runs from outside: started, awaited, heard, replaced, on whatever node they run."""

import asyncio
from pathlib import Path

import pytest
from click.testing import CliRunner

from actorkit import ActorSystem, Rejected, Run, publish, step, workflow
from actorkit.cli.main import main as cli
from tests.workflow.kit import assert_names, two_nodes

interrupted = asyncio.Event()


@step
async def words(prompt: str, cut_after: int) -> str:
    """Says a sentence word by word; the first time something happens to it on the way."""
    said = prompt.split()
    for number, word in enumerate(said):
        publish(word)
        await asyncio.sleep(0)
        if number == cut_after and not interrupted.is_set():
            interrupted.set()
            raise OSError("the line was cut")
    return " ".join(said)


@workflow
async def answer(run: Run, prompt: str, cut_after: int = -1) -> str:
    run.publish("listen")
    said = await words(prompt, cut_after)
    run.publish(len(said))
    return said


@workflow
async def patient(run: Run, seconds: float) -> float:
    await asyncio.sleep(seconds)
    return seconds


@workflow(name="broken")
async def broken(run: Run, number: int) -> int:
    raise KeyError(number)


async def test_a_run_is_awaited_from_every_node_and_is_the_same_run(tmp_path: Path) -> None:
    async with two_nodes(tmp_path) as systems:
        for number in range(8):
            results = await asyncio.gather(*(system.get(answer, f"a{number}")("one two three") for system in systems))
            assert results == ["one two three"] * 2
        with pytest.raises(Rejected, match="other arguments"):
            await systems[0].get(answer, "a0")("four")
        with pytest.raises(Rejected, match=r"answer/a99.*never started"):
            await systems[1].get(answer, "a99").result()


async def test_what_a_run_says_is_heard_on_every_node_from_any_offset(tmp_path: Path) -> None:
    async with two_nodes(tmp_path) as systems:
        for number in range(4):
            await systems[0].get(answer, f"a{number}").start("one two three")
            for system in systems:
                heard = [part async for part in system.get(answer, f"a{number}").parts()]
                assert heard == [(0, "listen"), (1, "one"), (2, "two"), (3, "three"), (4, 13)]
                assert [part async for part in system.get(answer, f"a{number}").parts(after=2)] == heard[3:]


async def test_a_step_that_begins_again_replaces_what_it_has_said() -> None:
    interrupted.clear()
    async with ActorSystem() as system, asyncio.timeout(60):
        run = system.get(answer, "a")
        await run.start("one two three", cut_after=1)
        heard: list[object] = []
        async for part in run.parts():
            heard[part.offset :] = [part.value]
        assert interrupted.is_set()
        assert heard == ["listen", "one", "two", "three", 13]


async def test_a_new_run_replaces_one_that_is_under_way() -> None:
    async with ActorSystem() as system, asyncio.timeout(60):
        run = system.get(patient, "p")
        old = asyncio.ensure_future(run(1e6))
        while (await run.status()).phase != "waiting":
            await asyncio.sleep(0)
        await run.replace(0.0)
        with pytest.raises(Rejected, match="cancelled"):
            await old
        assert await run.result() == 0.0
        assert await run(0.0) == 0.0
        await run.replace(0.001)
        assert await run.result() == 0.001


@pytest.mark.thorough
async def test_held_runs_are_listed_tried_again_and_cancelled_from_the_command_line(tmp_path: Path) -> None:
    async def command(*arguments: str) -> str:
        options = ("runs", "--journal", f"sqlite:///{tmp_path}/runs.db")
        done = await asyncio.to_thread(CliRunner().invoke, cli, (*options, *arguments))
        return f"{done.exit_code} {done.output}"

    async with two_nodes(tmp_path) as systems:
        for number in range(3):
            await systems[0].get(broken, f"b{number}").start(number)
        await systems[0].get(patient, "p").start(1e6)
        while (counts := await systems[0].store.count_runs()) != {("broken", "held"): 3, ("patient", "waiting"): 1}:
            assert sum(counts.values()) == 4
            await asyncio.sleep(0.01)
        assert "broken" in await command()
        held = await command("--held")
        assert "KeyError: 1" in held
        assert "patient" not in held
        assert_names(await command("retry", "broken/b1"), "1 queued", "retry")
        cancelled = await command("cancel", "patient/p", "patient/q")
        assert cancelled.startswith("1 ")
        assert "1 cancelled" in cancelled
        assert_names(cancelled, "patient/q", "no run")
        with pytest.raises(Rejected, match="cancelled"):
            await systems[1].get(patient, "p").result()
        assert "patient/p" in await command("--failed")
        assert (await command("retry")).startswith("2 ")
        assert (await command("--held", "retry", "broken/b1")).startswith("2 ")


@step
async def slow(log: str) -> None:
    running[log] = running.get(log, 0) + 1
    most[log] = max(most.get(log, 0), running[log])
    try:
        await asyncio.sleep(0.5)
    finally:
        running[log] -= 1


running: dict[str, int] = {}
most: dict[str, int] = {}


@workflow
async def slowly(run: Run) -> None:
    await slow(run.id)


@pytest.mark.thorough
async def test_a_function_does_not_run_twice_at_the_same_time_because_a_node_joins(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/runs.db"
    async with ActorSystem(url, name="n1", shards=8) as first:
        await first.served()
        runs = [first.get(slowly, f"s-{number}") for number in range(16)]
        await asyncio.gather(*(run.start() for run in runs))
        async with ActorSystem(url, name="n2") as second, asyncio.timeout(60):
            await second.served()
            await asyncio.gather(*(run.result() for run in runs))
    assert set(most.values()) == {1}
