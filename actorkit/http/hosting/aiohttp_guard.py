"""Applies the rules of a ``Host`` to the requests of an aiohttp application."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final, cast

from aiohttp import web

from actorkit.http.aiohttp_app import AiohttpExchange, BodyRefused, joined_headers
from actorkit.http.exchange import Exchange, with_the_others
from actorkit.http.failures import encode_problem, log_failure
from actorkit.http.hosting.host import ANSWERED, RESTARTING, Host, close_code, close_reason, too_large
from actorkit.http.streams import EVENT_STREAM
from actorkit.http.visits import Visit
from actorkit.problems import Problem

_POLL_S: Final = 0.02
_CLOSE_MAX_S: Final = 1.0
"""The time that a WebSocket's client gets to confirm the close."""


class _Visit(Visit):
    """A visit that limits the request's body."""

    response: web.StreamResponse | None = None
    """The response whose headers were sent, until the route returns."""
    _size_timer: asyncio.TimerHandle | None = None
    _timer: asyncio.TimerHandle | None = None

    def __init__(self, request: web.Request, host: Host) -> None:
        self.task: asyncio.Task[Any] | None = host.begin_request()
        # Only a client's tokens may come in several headers.
        super().__init__(host, joined_headers(request) if host.rules.write_tokens else request.headers)
        self._request = request
        self._content = request.content
        self._host = host
        self.max_bytes = host.body_max_bytes(request.client_max_size)
        """The limit of the body. For aiohttp, 0 is no limit."""

    async def stream(self, send: Callable[[Exchange], Awaitable[None]]) -> web.StreamResponse:
        exchange = AiohttpExchange(self._request, "", self._host.stopping)
        await send(exchange)
        return exchange.end_stream()

    @property
    def awaits_body(self) -> bool:
        return not self._content.is_eof() and self._request.transport is not None

    def time_body(self) -> None:
        if self.awaits_body:
            self._timer = asyncio.get_running_loop().call_later(self._host.body_timeout_s, self._check_body)

    def _check_body(self) -> None:
        transport = self._request.transport
        if transport is None or self._content.is_eof():
            return
        if transport.is_reading():
            self._content.set_exception(BodyRefused(self._host.too_slow()))
        else:
            self.time_body()  # The buffer is full, so the client waits for the handler.

    def limit_body(self) -> None:
        """Raise 413 if the body is known to be too large, and else watch a body whose size is not known.

        aiohttp applies its limit in ``request.read()``, but not to a handler that streams ``request.content``. It has
        no hook for arriving bytes. So the size is polled while they arrive, and checked before a reader sees the end.
        """
        request = self._request
        if not self.max_bytes:
            return
        if self._content.total_bytes > self.max_bytes:
            raise too_large(self.max_bytes)
        if self._content.is_eof():
            return
        if (request.content_length or 0) > self.max_bytes:
            raise too_large(self.max_bytes)
        if request.content_length is None or "Content-Encoding" in request.headers:
            self._content.on_eof(self._check_size)
            self._poll_size()

    def _poll_size(self) -> None:
        self._check_size()
        if self.awaits_body and self._content.exception() is None:
            self._size_timer = asyncio.get_running_loop().call_later(_POLL_S, self._poll_size)

    def _check_size(self) -> None:
        if self._content.total_bytes > self.max_bytes:
            self._content.set_exception(BodyRefused(too_large(self.max_bytes, closes=True)))

    def end(self) -> None:
        super().end()
        for timer in (self._timer, self._size_timer):
            if timer is not None:
                timer.cancel()
        assert self.task is not None
        self._host.end_request(self.task)
        # The task and the request refer to the visit, which lives on until the response is prepared.
        self.task = None
        self.response = None
        del self._request


_VISIT: Final = web.RequestKey("actorkit.visit", _Visit)


class AiohttpGuard:
    def __init__(self, app: web.Application, host: Host) -> None:
        self.host = host
        self.closes_connections = False
        """True once each response ends its connection, so that no client sends on one that the node is closing."""
        self._visits: set[_Visit] = set()
        # As the outermost middleware, it refuses a request cheaply, and gets only the errors that nothing has handled.
        app.middlewares.insert(0, self._serve)
        app.on_response_prepare.append(self._note_response)
        app.on_shutdown.append(self._end_streams)

    @property
    def awaits_body(self) -> bool:
        return any(visit.awaits_body for visit in self._visits)

    @web.middleware
    async def _serve(
        self, request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
    ) -> web.StreamResponse:
        host = self.host
        visit = _Visit(request, host)
        request[_VISIT] = visit
        original = request
        if visit.max_bytes != request.client_max_size:
            request = request.clone(client_max_size=visit.max_bytes)
        self._visits.add(visit)
        try:
            visit.limit_body()
            await host.admit(visit, request.path, request.transport)
            if _is_stream(request):
                assert visit.task is not None
                host.admit_stream(visit.task, request.transport)
            visit.time_body()
            if host.has_crowd:
                await with_the_others()
            response = await handler(request)
            if host.has_crowd:
                await with_the_others()
            return response
        except BodyRefused as error:
            return await _answer(error.problem, request, visit)
        except ANSWERED as error:
            return await _answer(error, request, visit)
        except ConnectionError:
            if request.transport is not None and not request.transport.is_closing():
                raise
            return web.Response(status=400)  # The client has left, which is no error of the application.
        finally:
            # aiohttp passes the original to on_response_prepare, which may need what a middleware has stored.
            if request is not original:
                original.update(request.items())
            visit.end()
            self._visits.remove(visit)

    async def _note_response(self, request: web.Request, response: web.StreamResponse) -> None:
        try:
            visit = request[_VISIT]
        except KeyError:  # aiohttp may answer before any middleware.
            return
        for name, value in visit.respond(request.method, _route_of(request), response.status).items():
            response.headers.setdefault(name, value)
        if self.closes_connections and not isinstance(response, web.WebSocketResponse):
            response.force_close()
            response.headers["Connection"] = "close"  # aiohttp has already derived the headers.
        if visit.task is not None:
            visit.response = response
            if EVENT_STREAM in response.headers.get("Content-Type", ""):
                self.host.begin_stream(visit.task, request.transport)

    async def _end_streams(self, _: web.Application) -> None:
        self.host.stopping.set()
        begun = [visit.response for visit in self._visits if visit.response is not None]
        await asyncio.gather(*(_close(each, RESTARTING, "") for each in begun if _is_open_websocket(each)))


def _is_stream(request: web.Request) -> bool:
    headers = request.headers
    return headers.get("Upgrade", "").lower() == "websocket" or EVENT_STREAM in headers.get("Accept", "")


def _route_of(request: web.Request) -> str:
    resource = request.match_info.route.resource
    if resource is None:
        return ""
    return resource.canonical


async def _answer(error: Exception, request: web.Request, visit: _Visit) -> web.StreamResponse:
    where = f"{request.method} {_route_of(request)}".strip()
    begun = visit.response
    if begun is None:
        return _response(visit.problem_of(error, where), where)
    if _is_open_websocket(begun):
        problem = visit.problem_of(error, where)
        await _close(begun, close_code(problem), close_reason(problem))
        return begun
    # The status has been sent, so only a broken connection can tell the client.
    log_failure(where, error)
    if request.transport is not None:
        request.transport.close()
    return begun


def _response(problem: Problem, where: str) -> web.Response:
    headers = problem.headers | {"Content-Type": problem.media_type}
    response = web.Response(status=problem.status, headers=headers, body=encode_problem(problem, where))
    if headers.get("Connection") == "close":
        response.force_close()
    return response


def _is_open_websocket(response: web.StreamResponse) -> bool:
    return response.prepared and isinstance(response, web.WebSocketResponse)


async def _close(response: web.StreamResponse, code: int, reason: str) -> None:
    websocket = cast("web.WebSocketResponse", response)
    with suppress(OSError):
        async with asyncio.timeout(_CLOSE_MAX_S):
            await websocket.close(code=code, message=reason.encode())
