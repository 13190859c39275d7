"""OperationsPort (a shell): HTTP for whoever operates a node, beside whatever the program itself answers.

An ordinary aiohttp application. Health is open to all. The rest wants the journal's token (``operator_token``), except
that on this machine everybody may look.
"""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Awaitable, Callable
from typing import Any, Final, Protocol, TypeAlias

import msgspec
import structlog
from aiohttp import web
from prometheus_client import CONTENT_TYPE_LATEST, REGISTRY, CollectorRegistry, generate_latest

from actorkit.cluster.member import Member
from actorkit.errors import ActorkitError
from actorkit.journal.protocols import Store
from actorkit.operations.access import is_foreign_page, is_local, is_token, operator_token
from actorkit.operations.activity import ActivityRecorder
from actorkit.operations.draining import end_process
from actorkit.operations.members import members_of, shards_of
from actorkit.operations.metrics import Measured, NodeMetrics
from actorkit.persistence.declaration import EntityType
from actorkit.persistence.history import read_history
from actorkit.problems import Problem
from actorkit.remoting.security import host_and_port

__all__ = ["Handler", "Operated", "OperationsPort", "listen_on"]

_log = structlog.get_logger("actorkit.operations")

_PAGE: Final = 1_000
_SHUTDOWN_S: Final = 1.0
_IDLE_MAX_S: Final = 75.0
_OPEN: Final = "/health/"
_LIVE: Final = "/health/live"
_CONSOLE: Final = "/console"

Handler: TypeAlias = Callable[[web.Request], Awaitable[web.StreamResponse]]


class Operated(Measured, Protocol):
    """The parts of an ``ActorSystem`` that the port needs."""

    store: Store

    @property
    def ready(self) -> str | None: ...

    @property
    def members(self) -> tuple[Member, ...]: ...

    def entity_type(self, name: str) -> EntityType | None: ...

    async def leave(self) -> None: ...


class OperationsPort:
    """The port of one node, from ``open`` to ``close``."""

    def __init__(self, node: Operated, console: Callable[[ActivityRecorder], Handler] | None = None) -> None:
        """Called by the task that starts the node, once its store is open. ``console`` is called at the first request
        for the web console, which does its own access checks."""
        self._node_is_started = False
        self._activity = ActivityRecorder(node)
        self._make_console = console
        self._console: Handler | None = None
        self._node = node
        self._token = operator_token(node.store.secret)
        self._draining: asyncio.Task[None] | None = None
        self._owner = asyncio.current_task()
        self._registry = CollectorRegistry()
        self._registry.register(NodeMetrics(node))
        app = web.Application(middlewares=[self._check])
        app.router.add_get(_LIVE, self._live)
        app.router.add_get("/health/ready", self._ready)
        app.router.add_get("/metrics", self._metrics)
        app.router.add_get("/cluster/members", self._members)
        app.router.add_get("/cluster/shards", self._shards)
        app.router.add_post("/cluster/drain", self._drain)
        app.router.add_get("/entities/{type}", self._entities)
        app.router.add_get("/entities/{type}/{id:.+}", self._history)
        app.router.add_get("/cluster/activity", self._samples)
        if console is not None:
            app.router.add_route("*", _CONSOLE + "{page:(/.*)?}", self._console_page)
        self._runner = web.AppRunner(app, access_log=None, keepalive_timeout=_IDLE_MAX_S, shutdown_timeout=_SHUTDOWN_S)

    async def open(self, address: str) -> str:
        """Listens, on a free port where the one of ``address`` is taken, as by a sister process; returns where.

        Raises ``ConfigurationError`` for what is no address, ``OSError`` where it cannot be had.
        """
        bound = await listen_on(self._runner, address)
        _log.info("operations.listening", address=bound)
        return bound

    def node_started(self) -> None:
        """Until this call, the port answers that the node is starting."""
        self._node_is_started = True
        self._activity.start()

    async def close(self) -> None:
        self._activity.stop()
        await self._runner.cleanup()

    # --------------------------------------------------------------------------------------------------------- checks

    @web.middleware
    async def _check(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        try:
            if not request.path.startswith(_OPEN) and request.match_info.handler != self._console_page:
                self._admit(request)
            if not self._node_is_started and request.path != _LIVE:
                raise Problem(503, "unavailable", "The node is starting. Retry later.", retryable=True)
            return await handler(request)
        except web.HTTPException as error:
            problem = Problem(error.status, error.reason.lower().replace(" ", "-"), error.reason)
            problem.headers.update({name: error.headers[name] for name in ("Allow",) if name in error.headers})
        except (ActorkitError, Problem) as error:
            problem = Problem.of(error)
        return web.Response(
            status=problem.status, headers=problem.headers, body=problem.json(), content_type=problem.media_type
        )

    def _admit(self, request: web.Request) -> None:
        """Raises ``Problem`` for whoever may not ask for this."""
        if is_token(request.headers.get("Authorization", ""), self._token):
            return
        transport = request.transport
        own = None if transport is None else transport.get_extra_info("sockname")
        if request.method not in ("GET", "HEAD") or own is None or not is_local(_bracketed(own[0])):
            detail = "Send the operator token in the header Authorization: Bearer. `actorkit journal token` prints it."
            raise Problem(401, "unauthenticated", detail, headers={"WWW-Authenticate": "Bearer"})
        if is_foreign_page(request.headers.get("Host", ""), request.headers.get("Origin")):
            raise Problem(
                403, "forbidden", "The operations port does not accept requests from web pages of other sites."
            )

    # -------------------------------------------------------------------------------------------------------- answers

    async def _live(self, _: web.Request) -> web.Response:
        return _json({"status": "live"})

    async def _ready(self, _: web.Request) -> web.Response:
        reason = self._node.ready
        if reason is not None:
            raise Problem(503, "unavailable", reason, retryable=True)
        return _json({"status": "ready"})

    async def _metrics(self, _: web.Request) -> web.Response:
        """The node's, and those of the program: what is in Prometheus' own registry."""
        text = generate_latest(REGISTRY) + generate_latest(self._registry)
        return web.Response(body=text, headers={"Content-Type": CONTENT_TYPE_LATEST})

    async def _members(self, _: web.Request) -> web.Response:
        return _json(members_of(self._node.members))

    async def _shards(self, _: web.Request) -> web.Response:
        return _json(await shards_of(self._node.store))

    async def _samples(self, request: web.Request) -> web.Response:
        """The node's recent activity, for the consoles of other processes."""
        after = request.query.get("after", "0")
        return _json(self._activity.after(int(after[:18]) if after.isascii() and after.isdigit() else 0))

    async def _console_page(self, request: web.Request) -> web.StreamResponse:
        if self._console is None:
            assert self._make_console is not None
            self._console = self._make_console(self._activity)
        return await self._console(request)

    async def _entities(self, request: web.Request) -> web.Response:
        type, after = request.match_info["type"], request.query.get("after", "")
        streams = await self._node.store.streams(type, after=f"{type}/{after}" if after else "", limit=_PAGE)
        return _json({"ids": [stream.partition("/")[2] for stream in streams], "more": len(streams) == _PAGE})

    async def _history(self, request: web.Request) -> web.Response:
        type, id = request.match_info["type"], request.match_info["id"]
        after = request.query.get("after", "0")
        if not after.isascii() or not after.isdigit():
            raise Problem(400, "invalid-request", "The parameter after must be a version number, such as ?after=12.")
        entity_type = self._node.entity_type(type)
        entries = read_history(self._node.store, f"{type}/{id}", entity_type, after=int(after[:18]), limit=_PAGE // 10)
        return _json({"events": [entry async for entry in entries]})

    async def _drain(self, _: web.Request) -> web.Response:
        """Hands over the shards and ends the process."""
        if self._draining is None:
            self._draining = asyncio.create_task(end_process(self._node.leave, self._owner))
        return _json({"status": "leaving"})


async def listen_on(runner: web.AppRunner, address: str) -> str:
    """Serves an application at ``host:port``, or on a free port if that one is taken. Returns the address in use."""
    host, port = host_and_port(address)
    await runner.setup()
    try:
        await web.TCPSite(runner, host, port).start()
    except OSError as error:
        if error.errno != errno.EADDRINUSE or not port:
            raise
        await web.TCPSite(runner, host, 0).start()
    bound_host, bound_port = runner.addresses[0][:2]
    return f"{_bracketed(bound_host)}:{bound_port}"


def _bracketed(host: str) -> str:
    return f"[{host}]" if ":" in host else host


def _json(value: Any) -> web.Response:
    return web.Response(body=msgspec.json.encode(value), content_type="application/json")
