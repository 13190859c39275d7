"""The HTTP server of ``actorkit node --api``."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

import click
from aiohttp import web

from actorkit._util.introspection import signature_of
from actorkit.http import Api, Listener
from actorkit.node import ActorSystem
from actorkit.operations.guard import bracketed
from actorkit.remoting.security import host_and_port

_IDLE_MAX_S: Final = 75.0
_SHUTDOWN_S: Final = 5.0
_LAST_REQUESTS_S: Final = 0.2
"""The time for a request to arrive on the last accepted connection. A proxy does not repeat a POST that it has sent."""
_FORM: Final = "--api must name a plain function such as `def api(system): return Api(system, ...)`."


class ApiServer:
    """Builds the API and binds its address early, so that a mistake ends the command before the node joins."""

    def __init__(self, make_api: Callable[..., object], system: ActorSystem) -> None:
        try:
            signature_of(make_api).bind(system)
        except TypeError:
            raise click.ClickException(_FORM) from None
        api = make_api(system)
        if not isinstance(api, Api) or api.system is not system:
            raise click.ClickException(f"{_FORM} This one returned no Api of the system that it was given.")
        self._api = api
        self._runner: web.AppRunner | None = None

    def bind(self, address: str) -> str:
        """Take the port, and return the address with its number. Connections are refused until ``start``."""
        host, port = host_and_port(address)
        try:
            self._listener = Listener(host, port, refuse_until_start=True)
        except OSError as error:
            raise _cannot_serve(address, error) from error
        self.address = f"{bracketed(host)}:{self._listener.port}"
        return self.address

    async def start(self) -> None:
        self._runner = web.AppRunner(
            self._api.aiohttp(),
            access_log=None,
            keepalive_timeout=_IDLE_MAX_S,
            shutdown_timeout=_SHUTDOWN_S,
            auto_decompress=False,  # The API refuses a compressed body, which aiohttp would unpack all the same.
        )
        await self._runner.setup()
        assert self._runner.server is not None
        try:
            self._listener.start(self._runner.server)
        except OSError as error:  # Outside Linux, another process may have bound the port too.
            raise _cannot_serve(self.address, error) from error

    async def stop(self) -> None:
        """Stop listening, end the streams, and let the requests in progress finish."""
        await self._listener.stop()
        if self._runner is not None:
            await asyncio.sleep(_LAST_REQUESTS_S)
            await self._runner.cleanup()


def _cannot_serve(address: str, error: OSError) -> click.ClickException:
    return click.ClickException(f"Cannot serve the API at {address}: {error}. Give another --http.")
