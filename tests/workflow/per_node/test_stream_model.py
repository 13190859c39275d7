"""Live, reconnecting and late readers of generated runs end with the parts that the run's result says."""

import asyncio
import itertools
from collections import Counter
from contextlib import suppress

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from actorkit import Run, publish, step, workflow
from actorkit.journal.memory import MemoryJournal
from actorkit.testing import ActorSystems

pytestmark = pytest.mark.thorough

CHANNELS = ("", "aside")
QUIET_S = 25
"""Within this time a reader learns of parts that were withdrawn without a replacement."""

Speech = tuple[int, tuple[int, ...], float]
"""A channel, the number of parts of each attempt, and the pause after each part. The last attempt succeeds."""


class Outside:
    """What the steps and the test share."""

    def __init__(self, holds=0):
        self.attempts = Counter()
        self.numbers = itertools.count()
        self.holds = holds


outside = Outside()


@step(name="model-speak")
async def speak(place: str, speech: Speech) -> list[str]:
    channel, counts, pause_s = speech
    attempt, number = outside.attempts[place] % len(counts), next(outside.numbers)
    outside.attempts[place] += 1
    # All attempts begin alike.
    words = [f"{place}:{n}.{n and number}" for n in range(counts[attempt])]
    for word in words:
        publish(word, channel=CHANNELS[channel])
        await asyncio.sleep(pause_s)
    if attempt < len(counts) - 1:
        raise OSError("cut off")
    return words


@step(name="model-is-bad")
async def is_bad() -> bool:
    return outside.holds > 0


@workflow(name="model-show")
async def show(run: Run, program: list[tuple[str, Speech]]) -> dict[str, list[str]]:
    expected: dict[str, list[str]] = {channel: [] for channel in CHANNELS}
    for place, (kind, speech) in enumerate(program):
        channel, other = CHANNELS[speech[0]], CHANNELS[1 - speech[0]]
        if kind == "speak":
            expected[channel] += await speak(str(place), speech)
        elif kind == "both":
            one, two = await asyncio.gather(speak(str(place), speech), speak(f"{place}b", (1 - speech[0], (1, 2), 1.5)))
            expected[channel] += one
            expected[other] += two
        elif kind == "sleep":
            await asyncio.sleep(speech[2])
        else:
            expected[channel].append(f"said {place} after {expected[other][-1:]}"[:60])
            run.publish(expected[channel][-1], channel=channel)
    if await is_bad():
        raise ValueError("a bad answer")
    return expected


@workflow(name="model-relay")
async def relay(run: Run) -> None:
    await run.get(show, run.id).relay()


class SlowJournal(MemoryJournal):
    def __init__(self, commit_s):
        super().__init__()
        self.commit_s = commit_s

    async def append(self, batch):
        await asyncio.sleep(self.commit_s)
        return await super().append(batch)


class Reader:
    """Reads for ``stays_s``, is away for ``away_s``, and reconnects. Only a restart interrupts it without these."""

    def __init__(self, channel, stays_s=None, away_s=0.0, of=show):
        self.channel, self.stays_s, self.away_s, self.of = channel, stays_s, away_s, of
        self.values, self.token, self.has_ended = [], "", False

    async def read(self, system):
        while not self.has_ended:
            with suppress(TimeoutError):
                async with asyncio.timeout(self.stays_s):
                    async for part in system.get(self.of, "r").parts(after=self.token, channel=self.channel):
                        assert part.offset <= len(self.values), "a part is missing"
                        self.values[part.offset :] = [] if part.is_placeholder else [part.value]
                        self.token = part.resume_token
                    self.has_ended = True
            await asyncio.sleep(self.away_s)


async def play(systems, program, events, rewinds, commit_s, away):
    system = await systems(journal=SlowJournal(commit_s))
    live = [Reader(channel) for channel in CHANNELS] + [Reader("", of=relay)]
    readers = live + [Reader(channel, *away) for channel in CHANNELS]
    reading = [asyncio.create_task(reader.read(system)) for reader in readers]
    await system.get(relay, "r").start()
    await system.get(show, "r").start(program)

    async def disturb(event, after_s):
        nonlocal system, reading
        await asyncio.sleep(after_s)
        if event == "replay":
            # As after a failed commit: the unstored parts are lost, and the readers stay connected.
            if (coordinator := system.runner.live_run("model-show/r")) is not None:
                coordinator.start_over()
            return
        for task in reading:
            task.cancel()
        assert all(not isinstance(end, Exception) for end in await asyncio.gather(*reading, return_exceptions=True))
        system.runner.drop()
        await system.stop()
        system = await systems(journal=system.store)
        reading = [asyncio.create_task(reader.read(system)) for reader in readers]

    for rewind in rewinds:
        if events:
            await disturb(*events.pop())
        while (await system.get(show, "r").status()).phase != "held":
            await asyncio.sleep(3)
        late = [Reader(channel) for channel in CHANNELS]
        await asyncio.wait([task := asyncio.gather(*(each.read(system) for each in late))], timeout=QUIET_S)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        assert [each.values for each in live] == [each.values for each in [*late, late[0]]]
        outside.holds -= 1
        speeches = sum({"speak": 1, "both": 2}.get(kind, 0) for kind, _ in program)
        number = rewind % (speeches + 1)
        await system.get(show, "r").rewind(f"model-speak#{number}" if number else "model-is-bad")
    for event in events:
        await disturb(*event)
    expected = await system.get(show, "r").result()
    late = [Reader(channel) for channel in CHANNELS]
    await asyncio.gather(*reading, *(reader.read(system) for reader in late))
    for number, reader in enumerate(readers + late):
        assert reader.values == expected[reader.channel], f"reader {number}"
    for channel, values in expected.items():
        rest = [part async for part in system.get(show, "r").parts(after=1, channel=channel)]
        first = min([2, *(part.offset for part in rest)])
        assert [part for part in rest if not part.is_placeholder] == list(enumerate(values))[first:]


speeches = st.tuples(
    st.integers(0, 1), st.lists(st.integers(0, 3), min_size=1, max_size=3).map(tuple), st.sampled_from([0, 1.0, 10.0])
)


@pytest.mark.heavy
@settings(max_examples=25, deadline=None)
@given(
    program=st.lists(st.tuples(st.sampled_from(["speak", "speak", "say", "both", "sleep"]), speeches), max_size=5),
    events=st.lists(st.tuples(st.sampled_from(["replay", "restart"]), st.sampled_from([0, 0.5, 2.5, 11])), max_size=3),
    rewinds=st.lists(st.integers(0, 6), max_size=3),
    commit_s=st.sampled_from([0, 0.3]),
    away=st.tuples(st.sampled_from([1.5, 4, 15]), st.sampled_from([0.1, 3, 60])),
)
@example(program=[("speak", (0, (3, 0), 1.0))], events=[], rewinds=[], commit_s=0, away=(1.5, 60))
@example(
    program=[("speak", (0, (1,), 10.0)), ("say", (0, (0,), 0))] * 2,
    events=[],
    rewinds=[2, 1],
    commit_s=0.3,
    away=(15, 60),
)
def test_all_readers_agree(program, events, rewinds, commit_s, away):
    outside.__init__(holds=len(rewinds))
    systems = ActorSystems(1)
    systems.run(play(systems, program, list(events), rewinds, commit_s, away))
