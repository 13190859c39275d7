"""Starts the actor system and the HTTP server of a node, and stops them on a signal."""

import asyncio
import os
import signal
import socket
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import structlog
from aiohttp import web

from actorkit import ActorSystem
from actorkit.cli.node_options import shown
from actorkit.errors import ConfigurationError, JournalError
from actorkit.http import Listener
from actorkit.operations import is_local
from examples.capacity_service.entity import Pool, PoolSettings
from examples.capacity_service.http.page import PROGRAM, TOKENS_FILE
from examples.capacity_service.http.routes import Stage, application
from examples.capacity_service.http.tokens import BearerTokens
from examples.capacity_service.process.settings import Address, NodeSettings

__all__ = ["CannotStart", "Node", "run_until_signal"]

_log = structlog.get_logger("capacity_service")
_SIGNALS = (signal.SIGTERM, signal.SIGINT)
_IDLE_MAX_S = 75.0
"""How long a connection may be idle, or take to send a request's head: longer than balancers keep theirs."""
_LAST_REQUESTS_S = 0.2
"""How long idle connections stay open after the last new one: a request may be on its way on them."""


class CannotStart(Exception):
    """The node cannot start. The message gives the reason in one line."""


class Node:
    """One node: the actor system and the HTTP server in front of it."""

    def __init__(self, settings: NodeSettings) -> None:
        """Raises ``CannotStart``."""
        _check_access(settings)
        Pool.settings = PoolSettings(released_memory_s=settings.released_memory_s)
        self.settings = settings
        self.http_address = ""
        self.stage = Stage.STARTING
        self._labels: dict[str, str] = {}
        self.system = _system(settings, self._labels)
        app = application(
            self.system,
            deadline_s=settings.request_deadline_s,
            tokens=_tokens(settings.http_tokens),
            stage=lambda: self.stage,
        )
        app[PROGRAM] = settings.program
        if settings.http_tokens is not None:
            app[TOKENS_FILE] = settings.http_tokens.absolute()
        # A request that outlasts its deadline is a defect, so the shutdown cancels it.
        self._runner = web.AppRunner(
            app,
            access_log=None,
            keepalive_timeout=_IDLE_MAX_S,
            shutdown_timeout=settings.request_deadline_s + 1.0,
        )

    async def start(self) -> None:
        """Raises ``CannotStart``; then nothing is left running. The node need not be a member yet when it returns."""
        settings = self.settings
        # The port first: a second node on the same address must not touch the journal.
        await self._runner.setup()
        try:
            self._listener = Listener(settings.http.host, settings.http.port)
        except OSError as error:
            await self._runner.cleanup()
            raise CannotStart(
                f"Cannot listen on {settings.http} for HTTP: {_reason(error)}. Choose another address with --http."
            ) from error
        assert self._runner.server is not None
        self._listener.start(self._runner.server)
        self.http_address = str(Address(self._listener.host, self._listener.port))
        # The port is known only now. The system publishes its labels when it starts.
        self._labels["http"] = self.http_address
        try:
            await self.system.start()
        except (JournalError, ConfigurationError, OSError) as error:
            await self._listener.stop()
            await self._runner.cleanup()
            raise CannotStart(_reason(error)) from error
        self.stage = Stage.RUNNING

    async def stop(self) -> None:
        """Leave the cluster in four phases, each with a time limit.

        1. For ``leave_delay_s``, the node serves all requests but is not ready, so that balancers choose other nodes.
        2. The node hands its shards to other nodes, and forwards requests to the new owners.
        3. The node accepts no new connections, and finishes the requests on the open ones.
        4. The node cancels any remaining work, leaves the cluster, and closes the journal.
        """
        _log.info("node.leaving", phase="handing over shards")
        await self.system.leave(after_s=self.settings.leave_delay_s)
        _log.info("node.leaving", phase="ending requests")
        # From now on each answer closes its connection.
        self.stage = Stage.ENDING
        await self._listener.stop()
        await asyncio.sleep(_LAST_REQUESTS_S)
        await self._runner.cleanup()
        _log.info("node.leaving", phase="closing")
        await self.system.stop()


def _check_access(settings: NodeSettings) -> None:
    if settings.http_tokens is None and settings.http_access != "proxy" and not is_local(str(settings.http)):
        raise CannotStart(
            f"The HTTP address {settings.http} is not loopback, so anyone who reaches it could change every pool. "
            "Give --http-tokens FILE, or --http-access proxy if only a proxy that authenticates can reach the node."
        )


def _system(settings: NodeSettings, labels: dict[str, str]) -> ActorSystem:
    defaults = settings.system
    persistence = msgspec.structs.replace(defaults.persistence, keys_max=settings.keys_max)
    member: dict[str, Any] = {"operations": "", **settings.member}
    try:
        return ActorSystem(
            journal=settings.journal,
            name=settings.name,
            shards=settings.shards,
            entities=(Pool,),
            labels=labels,
            settings=msgspec.structs.replace(defaults, persistence=persistence),
            **member,
        )
    except (JournalError, ConfigurationError) as error:
        raise CannotStart(_reason(error)) from error


def _tokens(file: Path | None) -> BearerTokens | None:
    if file is None:
        return None
    try:
        return BearerTokens.parse(file.read_text("utf-8-sig"))
    except (OSError, ValueError) as error:
        raise CannotStart(f"Cannot use the tokens file {shown(str(file))}: {_reason(error)}") from error


def _reason(error: Exception) -> str:
    if isinstance(error, UnicodeDecodeError):  # Its own text quotes a byte, which may belong to a token.
        return "it is not UTF-8; save it as UTF-8"
    if isinstance(error, OSError) and error.errno is not None and not isinstance(error, socket.gaierror):
        return os.strerror(error.errno)
    return " ".join(str(error).split()) or type(error).__name__


async def run_until_signal(settings: NodeSettings, announce: Callable[[Node], None]) -> None:
    """Runs a node until SIGTERM or SIGINT; a second signal ends the process at once. Raises ``CannotStart``."""
    loop = asyncio.get_running_loop()
    node = Node(settings)
    signalled = asyncio.Event()

    def on_signal(number: int) -> None:
        if signalled.is_set():
            os._exit(128 + number)
        signalled.set()
        starting.cancel()

    starting = loop.create_task(node.start())
    for number in _SIGNALS:
        loop.add_signal_handler(number, on_signal, number)
    try:
        await starting
    except asyncio.CancelledError:
        return
    announce(node)
    await signalled.wait()
    _log.info("node.stopping", name=settings.name)
    await node.stop()
    _log.info("node.stopped", name=settings.name)
