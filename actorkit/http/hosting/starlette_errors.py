"""Keeps Starlette and FastAPI from answering actorkit's errors with status 500.

An exception handler answers the errors of routes, so that the response passes the application's middleware and gets
its CORS headers. The errors of middleware and of WebSockets are left to ``asgi_guard``.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from starlette.applications import Starlette
from starlette.requests import HTTPConnection
from starlette.responses import PlainTextResponse
from starlette.routing import Router

from actorkit.http.asgi import Message, Receive, Send
from actorkit.http.hosting.asgi_guard import Application, route_of, send_problem
from actorkit.http.hosting.host import ANSWERED, problem_in_route


def add_error_handlers(app: object) -> None:
    """Give each Starlette application in ``app`` the handlers that it lacks. Its own handlers go first."""
    for found in _applications(app, set()):
        handlers: dict[Any, Any] = found.exception_handlers
        for kind in ANSWERED:
            handlers.setdefault(kind, _answer_route)
        if 500 not in handlers:
            handlers.setdefault(Exception, _answer_last)


def _applications(part: object, seen: set[int]) -> Iterator[Starlette]:
    """Follow the routes of applications, and the attribute ``app``, in which mounts and middleware keep theirs."""
    if part is None or id(part) in seen:
        return
    seen.add(id(part))
    if isinstance(part, Starlette):
        yield part
    if isinstance(part, Starlette | Router):
        for route in part.routes:
            yield from _applications(route, seen)
    else:
        # Not ``getattr``, because a proxy could make up attributes without end.
        attributes: dict[str, object] = getattr(part, "__dict__", {})
        yield from _applications(attributes.get("app") or attributes.get("_app"), seen)


async def _answer_route(connection: HTTPConnection, error: Exception) -> Application:
    if connection.scope["type"] == "websocket":
        raise error

    async def respond(scope: Message, receive: Receive, send: Send) -> None:
        await send_problem(problem_in_route(error, route_of(scope)), scope, send)

    return respond


async def _answer_last(connection: HTTPConnection, error: Exception) -> Application:
    """Starlette sends this response outside all middleware, and then raises the error again."""
    if isinstance(error, ANSWERED):
        return _send_nothing
    return PlainTextResponse("Internal Server Error", status_code=500)


async def _send_nothing(scope: Message, receive: Receive, send: Send) -> None:
    pass
