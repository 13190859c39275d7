"""Channels of parts, and a parent that relays a child's parts."""

import asyncio
import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st

from actorkit import Rejected, Run, StepFailed, publish, step, workflow
from actorkit.testing import killed_everywhere, to
from actorkit.workflow.output import Cursor
from tests.workflow.kit import Approval, act, reaches, read, restarted, settings, two_nodes

attempts = itertools.count()


@step(name="channels-speak")
async def speak(channel: str, count: int, pause_s: float = 1.0, fails: bool = False) -> list[str]:
    """Each attempt publishes other words, as a model does."""
    attempt = next(attempts)
    words = [f"{channel}{n}.{attempt}" for n in range(count)]
    for word in words:
        publish(word, channel=channel)
        await asyncio.sleep(pause_s)
    if fails and attempt % 2 == 0:
        publish("too much", channel=channel)
        await asyncio.sleep(pause_s)
        raise OSError("cut off")
    return words


@workflow(name="channels-debate")
async def debate(run: Run, pause_s: float) -> dict[str, list[str]]:
    run.publish("start")
    run.publish("pro", channel="a")
    speaking = asyncio.gather(speak("a", 2, pause_s), speak("b", 4, pause_s))
    await asyncio.sleep(pause_s / 2)
    run.publish("meanwhile", channel="b")
    await act("stored while b speaks")
    a, b = await speaking
    return {"": ["start"], "a": ["pro", *a], "b": b}


async def test_two_steps_stream_at_the_same_time(actor_system):
    run, seen = (await actor_system()).get(debate, "r"), []
    a, b, result = await asyncio.gather(read(run, "a", seen), read(run, "b", seen), run(1.0))
    assert (a, b) == (result["a"], [*result["b"], "meanwhile"])
    assert [part.value[:2] for part in seen] == ["pr", "a0", "b0", "a1", "b1", "b2", "b3", "me"]
    assert await read(run) == ["start"]
    assert await read(run, "unused") == []
    assert [part async for part in run.parts(channel="b", after=3)] == [(4, "meanwhile")]


@pytest.mark.thorough
def test_channels_are_whole_wherever_the_process_dies():
    async def check(system):
        run = system.get(debate, "r")
        for channel, expected in (await run.result()).items():
            values = await read(run, channel)
            assert values.count("meanwhile") == (channel == "b")
            assert [value for value in values if value != "meanwhile"] == expected

    killed_everywhere(to(debate, "r").start(1.0), check=check)


@workflow(name="channels-child")
async def child(run: Run, how: str) -> list[str]:
    words = await speak("", 3, 0.01 if how == "quick" else 4.0, how == "fails once")
    if how == "rejects":
        raise Rejected("no")
    return words


@workflow(name="channels-parent")
async def parent(run: Run, how: str) -> list[str]:
    run.publish("intro", channel="child")
    other = run.get(child, run.id)
    words, _ = await asyncio.gather(other(how), other.relay(into="child"), return_exceptions=True)
    run.publish("outro", channel="child")
    return ["intro", *(words if isinstance(words, list) else ["rejected"]), "outro"]


@pytest.mark.parametrize("how", ["plain", "fails once"])
async def test_a_parent_relays_a_childs_parts_as_they_come(actor_system, how, monkeypatch):
    monkeypatch.setitem(globals(), "attempts", itertools.count())
    system = await actor_system(settings=settings(runs_max=1, functions_max=1))
    run, seen = system.get(parent, "r"), []
    reading = asyncio.create_task(read(run, "child", seen))
    await run.start(how)
    await asyncio.sleep(10)
    assert [part.value for part in seen] == ["intro", "0.0", "1.0", "2.0"]
    assert await reading == await run.result() == await read(run, "child")


async def test_a_relay_ends_with_a_rejected_child(actor_system):
    run = (await actor_system()).get(parent, "r")
    assert await run("rejects") == ["intro", "rejected", "outro"]
    assert len(await read(run, "child")) == 5


@pytest.mark.thorough
def test_a_relay_is_whole_wherever_the_process_dies():
    async def check(system):
        run = system.get(parent, "r")
        assert await read(run, "child") == await run.result()

    killed_everywhere(to(parent, "r").start("plain"), check=check)


async def test_channels_and_relays_work_between_nodes(tmp_path):
    async with two_nodes(tmp_path) as systems, asyncio.timeout(60):
        for number in range(4):
            runs = [system.get(parent, str(number)) for system in systems]
            one, two, result = await asyncio.gather(read(runs[0], "child"), read(runs[1], "child"), runs[0]("quick"))
            assert one == two == result


async def test_a_slow_reader_gets_the_attempt_that_counted(actor_system, monkeypatch):
    monkeypatch.setitem(globals(), "attempts", itertools.count())
    run, values = (await actor_system()).get(child, "r"), []
    await run.start("fails once")
    async for part in run.parts():
        values[part.offset :] = [part.value]
        await run.result()
    assert values == ["0.1", "1.1", "2.1"]


@workflow(name="channels-rounds")
async def rounds(run: Run, left: int) -> None:
    run.publish(left, channel="count")
    await run.wait(Approval)
    run.publish(-left, channel="count")
    if left > 1:
        run.again(rounds, left - 1)


async def test_offsets_go_on_through_waits_restarts_and_again_and_nothing_comes_twice(actor_system):
    system = await actor_system()
    await system.get(rounds, "r").start(40)
    await reaches(system.get(rounds, "r"), "waiting")
    run, seen = (await restarted(actor_system, system)).get(rounds, "r"), []
    reading = asyncio.create_task(read(run, "count", seen))
    for _ in range(40):
        await run.signal(Approval())
        await asyncio.sleep(1)
    await reading
    expected = list(enumerate(value for left in range(40, 0, -1) for value in (left, -left)))
    assert seen == expected
    for after in (-1, 20, 70, 79):
        assert [part async for part in run.parts(channel="count", after=after)] == expected[after + 1 :]


@step(name="channels-many", attempts=1)
async def many_channels(names: list[str]) -> None:
    for name in names:
        publish(1, channel=name)


@workflow(name="channels-named")
async def named(run: Run, names: list[str]) -> None:
    await many_channels(names)


async def test_the_names_and_the_number_of_channels_are_limited(actor_system):
    system = await actor_system()
    await system.get(named, "most")(["", "größe", *map(str, range(255))])
    for number, names in enumerate([[str(n) for n in range(257)], ["x" * 129], ["a\nb"]]):
        with pytest.raises(StepFailed, match="channel"):
            await system.get(named, str(number))(names)
    with pytest.raises(ValueError, match="channel"):
        system.get(named, "most").parts(channel=None)
    with pytest.raises(TypeError, match="workflow"):
        await system.get(named, "most").relay()


@given(st.lists(st.tuples(st.sampled_from(["a", "b", "store", "retry", "look"]), st.integers(1, 4)), max_size=40))
def test_a_cursor_delivers_what_a_list_would_hold(script):
    log, stored, life, known_life, cursor, delivered = [], 0, 0, 0, Cursor(0), []

    def look(size):
        nonlocal known_life
        first = cursor.offset if life == known_life else min(cursor.offset, stored, cursor.confirmed)
        known_life = life
        first, parts = cursor.advance(first, log[first : first + size], stored)
        assert first <= len(delivered)
        delivered[first:] = parts

    for action, size in script:
        if action == "look":
            look(size)
        elif action == "store":
            stored = len(log)
        elif action == "retry":
            del log[stored:]
            life += 1
        else:
            log += [action.encode()] * size
    stored = len(log)
    look(2)
    while cursor.offset < stored:
        look(2)
    assert delivered == log
