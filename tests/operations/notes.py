"""What the tests of the operations port share: an entity with a private text, and a plain HTTP client."""

import json
from contextlib import asynccontextmanager
from types import SimpleNamespace

import aiohttp
from yarl import URL

from actorkit import ActorSystem, Event, PersistentActor, State, applies, command
from actorkit.operations.access import operator_token

PRIVATE = "a private note"


class Written(Event):
    text: str
    times: int = 1


class Text(State):
    text: str = ""

    @applies(Written)
    def written(self, event: Written) -> None:
        self.text = event.text * event.times


class Note(PersistentActor[Text, Written], name="port-note"):
    @command
    def write(self, text: str, times: int = 1, events: int = 1) -> None:
        for _ in range(events):
            self.emit(Written(text, times))


@asynccontextmanager
async def node(directory, **options):
    """A started node of the journal in ``directory``, with the address of its port and the header with its token."""
    options = {"operations": "127.0.0.1:0", **options}
    async with ActorSystem(f"sqlite:///{directory}/notes.db", shards=2, entities=[Note], **options) as system:
        token = operator_token(system.store.secret)
        address = system.clustering.cluster.myself.labels.get("operations")
        yield SimpleNamespace(system=system, address=address, token=token, bearer={"Authorization": f"Bearer {token}"})


async def ask(address, path, headers=None, method="GET", version=aiohttp.HttpVersion11, **options):
    """Sends the path exactly as given, and follows no redirect."""
    url = URL(f"http://{address}{path}", encoded=True)
    async with (
        aiohttp.ClientSession(version=version) as session,
        session.request(method, url, headers=headers, allow_redirects=False, **options) as response,
    ):
        text = await response.text()
    parsed = json.loads(text) if text and response.content_type.endswith("json") else None
    return SimpleNamespace(status=response.status, headers=response.headers, text=text, json=parsed)


async def get(started, path):
    """Asks a ``node`` with its token."""
    return await ask(started.address, path, started.bearer)
