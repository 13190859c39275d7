"""Replays that begin together share a read of the journal."""

import asyncio
from unittest.mock import patch

import pytest

from actorkit import Run, step, workflow
from actorkit.errors import JournalUnavailable
from actorkit.journal.records import StreamStart
from actorkit.workflow.replaying.history_reads import HistoryReads

pytestmark = pytest.mark.thorough


@step
async def shared_read_echo(number: int) -> int:
    return number


@workflow(name="shared-reads")
async def sleeper(run: Run, steps: int) -> int:
    numbers = [await shared_read_echo(number) for number in range(steps)]
    await asyncio.sleep(3600)
    return len(numbers)


async def histories(system, *steps):
    """Return the stored events of finished runs with these numbers of steps, by stream."""
    await asyncio.gather(*(system.get(sleeper, str(count))(count) for count in steps))
    streams = [f"shared-reads/{count}" for count in steps]
    return {stream: list((await system.store.read_events(stream, after=0, limit=99)).payloads) for stream in streams}


def begin_reading(reads, stored):
    return [asyncio.create_task(reads.read_events(each, after=0, limit=len(stored[each]))) for each in stored]


async def payloads(readers):
    return [list(page.payloads) for page in await asyncio.gather(*readers)]


async def test_runs_that_wake_together_do_not_read_one_by_one(actor_system):
    system = await actor_system()
    steps = [number % 3 for number in range(30)]
    with patch.object(system.store, "read_events", wraps=system.store.read_events) as alone:
        assert await asyncio.gather(*(system.get(sleeper, str(id))(each) for id, each in enumerate(steps))) == steps
    assert alone.call_count < 5


async def test_each_reader_gets_exactly_its_range(actor_system):
    system = await actor_system()
    stored, reads = await histories(system, 0, 1, 5, 40), HistoryReads(system.store)
    asked = [(stream, after, limit) for stream in stored for after in (0, 1) for limit in range(1, 50)]
    with patch("actorkit.workflow.replaying.history_reads._STREAMS_MAX", 2):
        found = await payloads(reads.read_events(stream, after=after, limit=limit) for stream, after, limit in asked)
    assert found == [stored[stream][after : after + limit] for stream, after, limit in asked]


async def test_streams_that_the_shared_read_leaves_out_are_read_alone(actor_system):
    system = await actor_system()
    stored = await histories(system, 0, 1)
    with patch.object(system.store, "read_starts", return_value=[StreamStart(None, False)] * 2):
        assert await payloads(begin_reading(HistoryReads(system.store), stored)) == list(stored.values())


@pytest.mark.parametrize("error", [asyncio.CancelledError, JournalUnavailable])
async def test_the_end_of_the_first_reader_strands_no_other(actor_system, error):
    system = await actor_system()
    stored, reads = await histories(system, 0, 1, 2), HistoryReads(system.store)
    with patch.object(system.store, "read_starts", side_effect=JournalUnavailable("the server is restarting")):
        first, *others = begin_reading(reads, stored)
        if error is asyncio.CancelledError:
            asyncio.get_running_loop().call_soon(first.cancel)
        with pytest.raises(error):
            await first
        assert await payloads(others) == list(stored.values())[1:]
    assert await payloads(begin_reading(reads, stored)) == list(stored.values())
