"""Limits: what is too large, or too much at once, is refused where it arises, and the same wherever an entity lives."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from itertools import islice
from pathlib import Path
from typing import Any

import pytest

from actorkit import ActorSystem, PersistentActor, Rejected, SystemSettings, command, published, query
from actorkit._base.ids import shard_of
from actorkit._base.serialization.encoding import CONTENT_MAX_BYTES
from actorkit.errors import ConfigurationError, HandlerFailed, Overloaded
from actorkit.persistence.published import PUBLISHED_MAX_BYTES
from actorkit.remoting.settings import RemotingSettings
from actorkit.wire.frames import WireSettings
from tests.node.purses import two
from tests.persistence.actors import AccountState, Noted

pytestmark = pytest.mark.thorough

LARGE = 400_000
TOO_LARGE = CONTENT_MAX_BYTES + 1
HEAD = b"\xdb...."
"""Stands before a long text."""


class Scribe(PersistentActor[AccountState, Noted], name="scribe"):
    """Answers as much as it is asked for."""

    @query
    def read(self, size: int) -> str:
        return "x" * size

    @query
    def written(self) -> int:
        return len(self.state.notes)

    @command
    def write(self, size: int) -> str:
        self.emit(Noted(""))
        return "x" * size

    @command
    def take(self, text: str) -> int:
        self.emit(Noted(""))
        return len(text)

    @command
    def refuse(self, size: int) -> None:
        self.emit(Noted(""))
        raise Rejected("no", text="x" * size)

    @command
    def pass_on(self, to: str, size: int, count: int) -> None:
        for _ in range(count):
            self.send(self.get(Scribe, to).take("x" * size))


async def outcomes(calls: list[Any]) -> list[Any]:
    return await asyncio.gather(*calls, return_exceptions=True)


@pytest.fixture
async def systems(tmp_path: Path) -> AsyncIterator[list[ActorSystem]]:
    async with two(tmp_path) as systems:
        yield systems


async def scribe_of(owner: ActorSystem, number: int = 0) -> str:
    """The id of an entity that lives at that node: the first one, or one further."""
    mine = {status.shard for status in await owner.shards() if status.owner == str(owner.node)}
    living = (id for id in map("s{}".format, range(10_000)) if shard_of(f"scribe/{id}", 8) in mine)
    return next(islice(living, number, None))


def connections_broken(systems: list[ActorSystem]) -> int:
    clusterings = [system.clustering for system in systems]
    return sum(each.remoting.counters.disconnected for each in clusterings if each is not None)


@pytest.mark.verifies("P9")
async def test_large_replies_of_a_thousand_queries_are_overloaded_where_they_do_not_fit_and_break_no_connection(
    systems: list[ActorSystem],
) -> None:
    here, there = systems
    scribes = [here.get(Scribe, await scribe_of(there, number)) for number in range(4)]
    broken = connections_broken(systems)
    answers = await outcomes([scribes[number % 4].read(LARGE) for number in range(1_000)])
    assert {type(answer) for answer in answers} == {str, Overloaded}
    full = next(answer for answer in answers if isinstance(answer, Overloaded))
    assert (full.setting, full.limit) == ("RemotingSettings.outbox_max_bytes", 8 << 20)
    # The way is free again, and nobody has lost sight of anybody.
    assert len(await scribes[0].read(LARGE)) == LARGE
    assert connections_broken(systems) == broken
    assert all(member.reachable for system in systems for member in system.members)


@pytest.mark.slow
async def test_executed_commands_get_their_large_replies_through_however_many_there_are(
    systems: list[ActorSystem],
) -> None:
    here, there = systems
    scribe = here.get(Scribe, await scribe_of(there))
    broken = connections_broken(systems)
    answers = await outcomes([scribe.write.options(deadline_s=60)(LARGE) for _ in range(100)])
    assert {type(answer) for answer in answers} == {str}
    assert await scribe.written() == 100
    assert connections_broken(systems) == broken


async def test_calls_that_find_no_room_on_their_way_are_overloaded_with_the_bound_and_not_executed(
    systems: list[ActorSystem],
) -> None:
    here, there = systems
    scribe = here.get(Scribe, await scribe_of(there))
    await scribe.written()
    answers = await outcomes([scribe.take("x" * LARGE) for _ in range(100)])
    taken = answers.count(LARGE)
    assert 0 < taken < 100
    refused = [answer for answer in answers if answer != LARGE]
    assert {type(answer) for answer in refused} == {Overloaded}
    assert (refused[0].setting, refused[0].limit) == ("RemotingSettings.outbox_max_bytes", 16 << 20)
    assert await scribe.written() == taken


@pytest.mark.parametrize("lives", [0, 1])
async def test_what_is_too_large_is_refused_with_its_size_and_the_bound_wherever_the_entity_lives(
    systems: list[ActorSystem], lives: int
) -> None:
    scribe = systems[0].get(Scribe, await scribe_of(systems[lives]))
    largest = CONTENT_MAX_BYTES - len(HEAD)
    # With the parameter's name.
    assert await scribe.take("x" * (largest - 6)) == largest - 6
    assert len(await scribe.write(largest)) == len(await scribe.read(largest)) == largest
    for call in (scribe.read, scribe.write, scribe.refuse):
        with pytest.raises(HandlerFailed, match=r"too large: 10000\d\d bytes .* 1000000"):
            await call(TOO_LARGE)
    with pytest.raises(TypeError, match=r"Scribe\.take: .* too large: 1000012 bytes .* 1000000"):
        scribe.take("x" * TOO_LARGE)
    assert await scribe.written() == 2


@pytest.mark.parametrize(("size", "count"), [(CONTENT_MAX_BYTES - 11, 1), (16_308, 64)])
async def test_the_largest_messages_and_lanes_that_are_stored_arrive_at_other_nodes(
    systems: list[ActorSystem], size: int, count: int
) -> None:
    here, there = systems
    sender, receiver = await scribe_of(here), await scribe_of(there)
    await here.get(Scribe, sender).pass_on(receiver, size, count)
    async with asyncio.timeout(20):
        while await there.get(Scribe, receiver).written() < count:
            await asyncio.sleep(0.01)


async def test_a_node_whose_messages_are_smaller_than_what_is_stored_does_not_start() -> None:
    small = SystemSettings(remoting=RemotingSettings(wire=WireSettings(message_max_bytes=1 << 20)))
    system = ActorSystem(settings=small)
    with pytest.raises(ConfigurationError, match="message_max_bytes is 1048576"):
        await system.start()


class Poster(PersistentActor[AccountState, Noted], name="poster"):
    @command
    def add(self, note: str) -> int:
        self.emit(Noted(note))
        return self.version

    @published
    def notes(self) -> list[str] | None:
        return self.state.notes or None


@pytest.mark.parametrize("nodes", [0, 2])
async def test_a_published_value_is_shown_on_every_node_or_the_command_fails_with_the_bound(
    tmp_path: Path, nodes: int
) -> None:
    async with AsyncExitStack() as stack:
        if nodes:
            systems = await stack.enter_async_context(two(tmp_path, Poster))
        else:
            systems = [await stack.enter_async_context(ActorSystem(entities=(Poster,)))]
        for number, system in enumerate(systems):
            poster = system.get(Poster, f"p{number}")
            largest = "x" * (PUBLISHED_MAX_BYTES - 4)
            assert await poster.add(largest) == 1
            with pytest.raises(HandlerFailed, match=r"value of notes.* 65526 bytes .* 65525"):
                await poster.add("")
            for reader in systems:
                await reader.view(Poster.notes).wait_for(f"p{number}", version=1, deadline_s=20)
                entry = reader.view(Poster.notes).get(f"p{number}")
                assert entry is not None
                assert entry.value == [largest]
                assert entry.version == 1
