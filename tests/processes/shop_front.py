"""The shop's workload on real nodes."""

from random import Random

import aiohttp

from actorkit.journal.urls import journal_from_url
from actorkit.testing.checkers import read_contents
from tests.capacity_service.shop import Answer
from tests.processes.callers import ATTEMPT_MAX_S


class Balancer:
    """Sends each request once, to any serving node."""

    def __init__(self, nodes):
        self._nodes = nodes
        self._random = Random(1)

    async def send(self, path, body=None, key=None):
        method = "POST"
        if body is None:
            method = "GET"
        headers = {}
        if key is not None:
            headers["Idempotency-Key"] = key
        options = {"json": body, "headers": headers, "timeout": aiohttp.ClientTimeout(total=ATTEMPT_MAX_S)}
        nodes = list(self._nodes.serving)
        self._random.shuffle(nodes)
        for node in nodes:
            try:
                async with self._nodes.session.request(method, node.url + path, **options) as response:
                    return Answer(response.status, await response.json(content_type=None))
            except aiohttp.ClientConnectorError:
                continue  # Nothing was sent.
            except (aiohttp.ClientError, OSError) as error:
                return Answer(0, repr(error))
        return Answer(0, "no node listens")


async def restart(nodes, node, release=None):
    """Replace a node with one of the working tree or of an unpacked release, as a rolling deploy does."""
    # A balancer stops choosing a node that leaves. Otherwise a request can race the closing of an idle connection.
    node.was_ready = False
    assert await node.terminate() == 0
    node.release = release
    await nodes.start(node)
    await nodes.formed(nodes.all)


async def final_contents(nodes):
    """Stop all nodes, and return the contents of their journal."""
    assert set(await nodes.stop_all()) == {0}
    store = journal_from_url(nodes.journal)
    await store.open(None)
    try:
        return await read_contents(store)
    finally:
        await store.close()
