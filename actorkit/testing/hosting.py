"""Puts an ASGI application under the rules of ``actorkit node``, without a server."""

from __future__ import annotations

import asyncio
import sys
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING

from actorkit.errors import ConfigurationError
from actorkit.node import ActorSystem
from actorkit.testing.systems import ALONE, logging_set_up

if TYPE_CHECKING:
    from actorkit.http.asgi import Message, Receive, Send
    from actorkit.http.hosting.asgi_guard import Application


class _NoConnection(asyncio.Transport):
    def is_closing(self) -> bool:
        return False

    def close(self) -> None:
        raise ConnectionAbortedError("The response has begun and then failed, so a node would close the connection.")

    abort = close


def hosted(app: Application, system: ActorSystem | None = None, *, body_max_bytes: int | None = None) -> Application:
    """Wrap an ASGI application for a test client: `with TestClient(hosted(app)) as client`.

    As under `actorkit node`, `current_system()` works, and errors such as `Rejected` become problem responses.

    Args:
        app: The application.
        system: Defaults to a new system in memory. Unless it is running, the lifespan starts and stops it. httpx runs
            no lifespan, so it needs a running one: `ASGITransport(hosted(app, await actor_system()))`.
        body_max_bytes: As `--body-max-bytes`.
    """
    # Tests without routes need not load the HTTP packages.
    from actorkit.http.current import serving_node
    from actorkit.http.hosting.asgi_guard import GuardedRequest
    from actorkit.http.hosting.host import Host, HostOptions

    if "starlette" in sys.modules:
        from actorkit.http.hosting.starlette_errors import add_error_handlers

        add_error_handlers(app)
    system = system or ActorSystem("memory://", shards=8, settings=ALONE, operations="")
    host = Host(system, HostOptions(body_max_bytes=body_max_bytes))

    async def serve(scope: Message, receive: Receive, send: Send) -> None:
        if scope["type"] == "lifespan":
            async with AsyncExitStack() as started:
                if not system.is_running:
                    started.enter_context(logging_set_up())
                    await started.enter_async_context(system)
                await system.served()
                serving_node.set(host)
                await app(scope, receive, send)
        elif system.is_running:
            # httpx calls from the test's own task, which must not keep the request's context variables.
            await asyncio.create_task(GuardedRequest(host, _NoConnection(), scope, receive, send).serve(app))
        else:
            raise ConfigurationError(
                "The system of hosted() is not running. Write `with TestClient(hosted(app)) as client`, or give httpx "
                "`hosted(app, await actor_system())`."
            )

    return serve
