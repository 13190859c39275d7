"""Stock Yjs clients on two real nodes. The node that owns the document is killed."""

import asyncio
import json
import os
import shutil
import sys
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import count
from pathlib import Path

import aiohttp
import pytest

from actorkit import ActorSystem
from actorkit._base.ids import shard_of
from actorkit.sharding.placement import place
from examples.shared_document.document import Document
from examples.shared_document.edits import EditLog
from tests.processes.ports import free_port
from tests.support.programs import directory_of, node_environment
from tests.support.waiting import PATIENCE_S, until

pytestmark = pytest.mark.slow

PROJECT = Path(__file__).parents[2]
PACKAGES = directory_of("typescript") / "node_modules"


@asynccontextmanager
async def process(*command, **options):
    started = await asyncio.create_subprocess_exec(*command, **options)
    try:
        yield started
    finally:
        if started.returncode is None:
            started.kill()
        await started.wait()


@asynccontextmanager
async def node(directory, port):
    environment = {name: value for name, value in os.environ.items() if not name.startswith("ACTORKIT_")}
    environment |= {"PYTHONPATH": str(PROJECT), "PYTHONUNBUFFERED": "1", "PORT": str(port)}
    log = directory / f"{port}.log"
    with log.open("w") as output:
        command = sys.executable, "-m", "examples.shared_document"
        async with process(*command, cwd=directory, env=environment, stdout=output, stderr=output) as started:
            await until(lambda: "Running on" in log.read_text() or started.returncode is not None)
            assert started.returncode is None, log.read_text()
            yield started


async def document_of(owner, store):
    """Waits until two nodes have shared out the shards, and returns the id of a document that ``owner`` hosts."""

    async def settled_owners():
        owners = [shard.owner.partition("#")[0] for shard in await store.status()]
        names = set(owners) - {""}
        return len(names) == 2 and owners == place(store.shards, names) and owners

    owners = await until(settled_owners)
    ids = (f"notes-{number}" for number in count())
    return next(id for id in ids if owners[shard_of(f"document/{id}", store.shards)] == owner)


async def bad_requests_are_refused(url):
    async with aiohttp.ClientSession() as http:
        with pytest.raises(aiohttp.WSServerHandshakeError, match="403"):
            await http.ws_connect(url, origin="http://elsewhere.example")
        for frame in (b"", b"\0", b"\0\2\xff", b"\0\2\2\xff\xff", b"\0\0\2\xff\xff"):
            async with http.ws_connect(url) as socket:
                await socket.send_bytes(frame)
                async for _ in socket:
                    pass
                assert socket.close_code == 4400, frame


@pytest.mark.skipif(
    not (PACKAGES / "y-websocket").exists(),
    reason="the npm packages are missing; run `python -m tests.support.programs`",
)
async def test_no_edit_is_lost_when_the_owner_is_killed(tmp_path):
    (tmp_path / "node_modules").symlink_to(PACKAGES)
    shutil.copy(Path(__file__).with_name("editors.js"), tmp_path / "editors.mjs")
    journal = f"sqlite:///{tmp_path}/documents.db"
    ports = [free_port(), free_port()]
    urls = [f"ws://127.0.0.1:{port}" for port in ports]

    async with AsyncExitStack() as stack:
        first = await stack.enter_async_context(node(tmp_path, ports[0]))
        observer = await stack.enter_async_context(ActorSystem(journal, client=True))
        [owner] = await until(lambda: [member.node.name for member in observer.members if not member.client])
        await stack.enter_async_context(node(tmp_path, ports[1]))
        id = await document_of(owner, observer.store)
        command = "node", "editors.mjs", id, str(first.pid), *urls
        async with process(*command, cwd=tmp_path, env=node_environment(), stdout=asyncio.subprocess.PIPE) as editors:
            output, _ = await asyncio.wait_for(editors.communicate(), PATIENCE_S)
        assert editors.returncode == 0
        assert await first.wait() == -9
        await bad_requests_are_refused(f"{urls[1]}/{id}")

    ann, bob, late = json.loads(output)
    typed = ["early", *(f"ann-{number}é" for number in range(120)), *(f"bob-{number}🙂" for number in range(120))]
    assert sorted(ann.split()) == sorted(typed)
    assert bob == ann
    assert late == ann
    assert "Error handling request" not in (tmp_path / f"{ports[1]}.log").read_text()

    # The second node was killed too, so only the journal has the text now.
    async with ActorSystem(journal, entities=[Document, EditLog]) as system:
        assert await system.get(Document, id).text.options(deadline_s=PATIENCE_S)() == ann
