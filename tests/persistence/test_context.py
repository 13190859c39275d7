"""``self.context`` offers six members, keeps those of earlier releases working, and makes unique ids."""

import re
import subprocess
import sys

import pytest

from actorkit import Event, PersistentActor, State, applies, command
from actorkit.clock import SystemRandomness
from actorkit.persistence.handling.services import id_source
from tests.persistence.kit import Nodes


class Probed(Event):
    pass


class ProbeState(State):
    @applies(Probed)
    def probed(self, event: Probed) -> None:
        pass


class ContextProbe(PersistentActor[ProbeState, Probed]):
    @command
    def members(self) -> list[str]:
        return [name for name in dir(self.context) if not name.startswith("_")]

    @command
    def has_one_context(self) -> bool:
        return self.context is self.context


async def test_the_context_offers_only_the_members_for_users(nodes: Nodes) -> None:
    system = await nodes.start()
    members = await system.get(ContextProbe, "a").members()
    assert members == ["idempotency_key", "log", "metadata", "new_id", "now", "now_us"]


async def test_a_handler_has_one_context(nodes: Nodes) -> None:
    system = await nodes.start()
    assert await system.get(ContextProbe, "a").has_one_context()


def test_ids_are_unique_across_blocks() -> None:
    new_id = id_source(SystemRandomness())
    ids = {new_id() for _ in range(1_000)}
    assert len(ids) == 1_000
    assert all(re.fullmatch("[0-9a-f]{32}", each) for each in ids)


def test_ids_are_still_made_after_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(size_bytes: int) -> bytes:
        raise RecursionError

    randomness = SystemRandomness()
    new_id = id_source(randomness)
    with monkeypatch.context() as patch:
        patch.setattr(randomness, "token", fail)
        with pytest.raises(RecursionError):
            new_id()
    assert new_id() != new_id()


def test_an_injected_random_source_is_asked_once_for_each_id() -> None:
    asked: list[int] = []

    class Counting(SystemRandomness):
        def token(self, size_bytes: int) -> bytes:
            asked.append(size_bytes)
            return bytes([len(asked)]) * size_bytes

    new_id = id_source(Counting())
    assert [new_id(), new_id()] == ["01" * 16, "02" * 16]
    assert asked == [16, 16]


_FORKING = """
import asyncio, os
from actorkit import ActorSystem, Event, PersistentActor, State, applies, command

class Made(Event): ...

class Empty(State):
    @applies(Made)
    def made(self, event: Made) -> None: ...

class Maker(PersistentActor[Empty, Made]):
    @command
    def make(self) -> str:
        return self.context.new_id()

system = ActorSystem("memory://", entities=[Maker])

async def main():
    async with system:
        os.write(1, f"id={await system.get(Maker, 'a').make()}\\n".encode())

asyncio.run(main())
child = os.fork()
asyncio.run(main())
if child:
    os.waitpid(child, 0)
"""


@pytest.mark.slow
def test_a_forked_process_does_not_repeat_the_ids_of_its_parent() -> None:
    ended = subprocess.run([sys.executable, "-c", _FORKING], capture_output=True, text=True, check=True, timeout=120)
    ids = re.findall("id=([0-9a-f]{32})", ended.stdout)
    assert len(ids) == len(set(ids)) == 3
