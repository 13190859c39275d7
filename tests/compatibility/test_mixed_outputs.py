"""After a rollback, the previous release runs the inbox rows and the sinks of the working tree."""

import subprocess
import sys

import pytest

from tests.compatibility.history import PREVIOUS_RELEASE, unpack_release

pytestmark = [pytest.mark.slow, pytest.mark.heavy]

PROGRAM = """
import asyncio, psycopg, sys
from actorkit import ActorSystem, Client, Event, PersistentActor, State, applies, command, context
from actorkit.projection import AtLeastOnce, Projections, on

class Noted(Event):
    line: str

class Nothing(State):
    @applies(Noted)
    def noted(self, event: Noted) -> None: ...

class Pad(PersistentActor[Nothing, Noted]):
    @command
    def note(self, line: str) -> None:
        self.emit(Noted(line))

class Lines(AtLeastOnce, name="lines"):
    lines = asyncio.Queue()

    @on(Noted)
    async def noted(self, event: Noted) -> None:
        self.lines.put_nowait(event.line)

async def main(journal, database, sent, *awaited):
    async with ActorSystem(journal, shards=2, operations="") as system, Projections(system, database, [Lines()]):
        for line in awaited:
            assert await asyncio.wait_for(Lines.lines.get(), 60) == line
    client = Client(journal)
    with psycopg.connect(journal.partition("&schema")[0]) as db, context(user="ann"):
        client.send(client.get(Pad, "a").note(sent), within=db)

asyncio.run(main(*sys.argv[1:]))
"""


def test_each_release_delivers_what_the_other_has_sent_with_a_context(postgres, tmp_path):
    released = unpack_release(PREVIOUS_RELEASE, tmp_path / "released")
    urls = f"{postgres.url}&schema={postgres.new_schema()}", f"sqlite:///{tmp_path}/sinks.db"
    for directory, lines in [(released, "a"), (None, "ba"), (released, "cb"), (None, "dc")]:
        subprocess.run([sys.executable, "-c", PROGRAM, *urls, *lines], cwd=directory, check=True)
