"""A node in this process, and a client that holds every answer against the API's own description."""

import json
import re
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import aiohttp
import jsonschema_rs
from yarl import URL

from actorkit import ActorSystem, SystemSettings
from actorkit.cli.api_server import ApiServer
from actorkit.persistence.settings import PersistenceSettings
from examples.capacity_service.entity import Pool, PoolSettings
from examples.capacity_service.http.access import Access
from examples.capacity_service.http.app import application
from examples.capacity_service.http.openapi import document
from examples.capacity_service.process.node import read_tokens
from tests.support.waiting import until

DOCUMENT = document()


class Reply(NamedTuple):
    """An answer, checked against the description."""

    status: int
    headers: Mapping[str, str]
    body: Any
    raw: bytes

    @property
    def problem(self) -> str:
        """The name of the problem; empty where it is none."""
        return "" if self.status == 200 else str(self.body["type"].rsplit("/", 1)[-1])

    @property
    def token(self) -> str:
        return self.headers["X-Consistency-Token"]


@dataclass(frozen=True)
class NodeSettings:
    journal: str
    name: str = "n1"
    http: str = "127.0.0.1:0"
    http_tokens: Path | None = None
    request_deadline_s: float = 5.0
    released_memory_s: float = 86_400.0
    keys_max: int = 100_000
    program: str = "actorkit demo"


def settings(tmp_path: Path, **options: Any) -> NodeSettings:
    options.setdefault("journal", f"sqlite:///{tmp_path}/capacity.db")
    return NodeSettings(**options)


class Node:
    """The service on the server of ``actorkit node``, without a process of its own."""

    def __init__(self, given: NodeSettings) -> None:
        Pool.settings = PoolSettings(released_memory_s=given.released_memory_s)
        access = Access(read_tokens(given.http_tokens))
        persistence = PersistenceSettings(keys_max=given.keys_max, deadline_default_s=given.request_deadline_s)
        labels: dict[str, str] = {}
        self.system = ActorSystem(
            given.journal,
            name=given.name,
            shards=8,
            entities=[Pool],
            labels=labels,
            operations="",
            settings=SystemSettings(persistence=persistence),
        )
        self._server = ApiServer(application(self.system, access, given.program), self.system)
        self.http_address = self._server.bind(given.http)
        labels["http"] = self.http_address

    async def start(self) -> None:
        await self.system.start()
        await until(lambda: self.system.ready is None)
        await self._server.start()
        self._server.listen()

    async def stop(self) -> None:
        await self.system.leave()
        await self._server.stop()
        await self.system.stop()


class Client:
    """Calls of one node."""

    def __init__(self, session: aiohttp.ClientSession, node: Node) -> None:
        self._session = session
        self.node = node
        self.base = f"http://{node.http_address}"

    async def request(self, method: str, path: str, **options: Any) -> Reply:
        # The path goes out as it is written here, dots and percent signs included.
        url = URL(self.base + path, encoded=True)
        async with self._session.request(method, url, **options) as response:
            raw = await response.read()
            text = response.content_type.startswith("text/")
            reply = Reply(response.status, response.headers, raw.decode() if text else json.loads(raw), raw)
            check(method, path.partition("?")[0], reply, response.content_type)
            return reply

    async def get(self, path: str, **options: Any) -> Reply:
        return await self.request("GET", path, **options)

    async def post(self, call: str, body: object, *, key: str | None = None, token: str | None = None) -> Reply:
        headers = {"Content-Type": "application/json"}
        if key is not None:
            headers["Idempotency-Key"] = key
        if token is not None:
            headers["X-Consistency-Token"] = token
        data = body if isinstance(body, bytes) else json.dumps(body).encode()
        return await self.request("POST", f"/rpc/{call}", data=data, headers=headers)

    async def pool(self, pool_id: str = "p", capacity: int = 10, **attributes: Any) -> Reply:
        reply = await self.post("pools", {"pool_id": pool_id, "capacity": capacity, **attributes})
        assert reply.status == 200, reply.body
        return reply

    async def reserve(self, pool_id: str = "p", quantity: int = 1, *, key: str | None = None, **more: Any) -> Reply:
        return await self.post("reserve", {"pool_id": pool_id, "quantity": quantity, **more}, key=key)

    async def release(self, reservation_id: str, *, key: str | None = None, **more: Any) -> Reply:
        return await self.post("release", {"reservation_id": reservation_id, **more}, key=key)

    async def pool_ids(self, **filters: Any) -> list[str]:
        reply = await self.post("availability", filters)
        assert reply.status == 200, reply.body
        return [pool["pool_id"] for pool in reply.body["pools"]]


def check(method: str, path: str, reply: Reply, content_type: str) -> None:
    """An answer is one that the description has for this call; other paths and methods get 404 and 405."""
    template = next((known for known in DOCUMENT["paths"] if _fits(known, path)), None)
    operation = None if template is None else DOCUMENT["paths"][template].get(method.lower())
    if (path, reply.status) == ("/openapi.json", 200):
        return
    if operation is None or str(reply.status) not in operation["responses"]:
        assert content_type == "application/problem+json"
        assert reply.problem in ("not-found", "method-not-allowed", "unauthenticated", "forbidden")
        return
    response = operation["responses"][str(reply.status)]
    _validator(json.dumps(response["content"][content_type]["schema"])).validate(reply.body)
    for name, header in response.get("headers", {}).items():
        if name not in reply.headers and not header["required"]:
            continue
        value = reply.headers[name]
        is_number = header["schema"]["type"] == "integer"
        _validator(json.dumps(header["schema"])).validate(int(value) if is_number else value)


@cache
def _validator(schema: str) -> jsonschema_rs.Validator:
    """Compiling a schema takes longer than a request."""
    return jsonschema_rs.validator_for({**json.loads(schema), "components": DOCUMENT["components"]})


def _fits(template: str, path: str) -> bool:
    return re.fullmatch(re.sub(r"{\w+}", "[^/]+", template), path) is not None


@asynccontextmanager
async def serving(node_settings: NodeSettings, *, token: str | None = None) -> AsyncIterator[Client]:
    """A node that serves until the block is left, and a client of it."""
    node = Node(node_settings)
    await node.start()
    headers = {} if token is None else {"Authorization": f"Bearer {token}"}
    try:
        async with aiohttp.ClientSession(headers=headers) as session:
            yield Client(session, node)
    finally:
        # The client has closed its connections, so there are no last requests to wait for.
        with mock.patch("actorkit.cli.api_server._LAST_REQUESTS_S", 0):
            await node.stop()
