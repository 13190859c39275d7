"""The service as an aiohttp application, for ``actorkit node --api``.

The node admits each request, limits its body, adds the owner hints and the metric, and ends the streams when it stops.
"""

import math
from collections.abc import Awaitable, Callable
from typing import Final

import structlog
from aiohttp import web

from actorkit import ActorSystem
from actorkit.http import ApiSettings, authorize, configure_routes, current_system
from actorkit.problems import Problem
from examples.capacity_service.http.access import Access
from examples.capacity_service.http.availability import Availability
from examples.capacity_service.http.exchange import CALLER, STATUSES, json_response
from examples.capacity_service.http.openapi import document
from examples.capacity_service.http.page import FILES, PageState, serve_file
from examples.capacity_service.http.page_access import SYSTEM, add_cors_headers, is_own_page
from examples.capacity_service.http.parameters import check_names
from examples.capacity_service.http.routes import Calls

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]

BODY_MAX_BYTES: Final = 64 << 10
STREAMS_MAX: Final = 200
_OPEN: Final = frozenset({"/health/live", "/health/ready", *FILES})
"""These paths need no token, and a busy node still answers them."""
_THIS_MACHINE: Final = Access()

_log = structlog.get_logger("capacity_service")


def application(system: ActorSystem, access: Access = _THIS_MACHINE, program: str = "actorkit demo") -> web.Application:
    """Build the application. The page names ``program`` in its hint for the replay."""

    @web.middleware
    async def checked(request: web.Request, handler: Handler) -> web.StreamResponse:
        if request.method == "OPTIONS" and is_own_page(request):
            return web.Response(status=204)
        try:
            if request.path not in _OPEN:
                request[CALLER] = await authorize(access.check, request)
                if request.query_string:
                    check_names(request)
                if "If-Match" in request.headers:
                    raise Problem(400, "invalid-request", "If-Match is not supported. Send if_version to /rpc/pools.")
            return await handler(request)
        except Problem, ConnectionError, TimeoutError:  # The node answers these, and a body that is too slow.
            raise
        except Exception as error:  # noqa: BLE001 - whatever it is, the client gets a problem
            raise _problem(request, error) from None

    calls = Calls(system)
    availability = Availability(system)
    app = web.Application(middlewares=[checked], client_max_size=BODY_MAX_BYTES)
    app[SYSTEM] = system
    app.add_routes(
        [
            web.post("/rpc/reserve", calls.reserve),
            web.post("/rpc/reserve-each", calls.reserve_each),
            web.post("/rpc/reserve-all", calls.reserve_all),
            web.post("/rpc/release", calls.release),
            web.post("/rpc/release-all", calls.release_all),
            web.post("/rpc/confirm", calls.confirm),
            web.post("/rpc/confirm-all", calls.confirm_all),
            web.post("/rpc/change", calls.change),
            web.post("/rpc/pools", calls.change_pool),
            web.get("/rpc/pools/{pool_id}", calls.pool),
            web.get("/rpc/pools/{pool_id}/reservations", calls.reservations),
            web.get("/rpc/reservations/{reservation_id}", calls.reservation),
            web.post("/rpc/availability", availability.search),
            web.get("/rpc/availability/changes", availability.changes),
            web.get("/health/live", _live),
            web.get("/health/ready", _ready),
            web.get("/openapi.json", _openapi),
            web.get("/page/state", PageState(system, access.tokens, program).serve),
            *(web.get(path, serve_file) for path in FILES),
        ]
    )
    app.on_response_prepare.append(add_cors_headers)
    configure_routes(
        app,
        write_tokens=False,  # See tokens.py.
        owner_header="Pool-Owner",
        metric="http_request_duration_seconds",
        unshed=_OPEN,
        settings=ApiSettings(streams_max=STREAMS_MAX, stream_lifetime_s=math.inf),
    )
    return app


def _problem(request: web.Request, error: Exception) -> Problem:
    if isinstance(error, web.HTTPNotFound):
        return Problem(404, "not-found", "There is no such route. GET /openapi.json lists the routes.")
    if isinstance(error, web.HTTPMethodNotAllowed):
        allowed = error.headers["Allow"]
        detail = f"Use {allowed.replace(',', ' or ')} for this route."
        return Problem(405, "method-not-allowed", detail, headers={"Allow": allowed})
    if isinstance(error, web.HTTPRequestEntityTooLarge):
        return Problem(413, "request-too-large", f"The body has more than {BODY_MAX_BYTES:,} bytes.")
    # The node cannot know that a route makes only one write, and that its key, hashed or not, is the client's.
    problem = Problem.of(error, statuses=STATUSES, keyed="Idempotency-Key" in request.headers)
    if problem.status == 500:
        _log.error("http.internal_error", path=request.path, exc_info=error)
    return problem


async def _live(_: web.Request) -> web.Response:
    return json_response({"status": "live"})


async def _ready(_: web.Request) -> web.Response:
    if (reason := current_system().ready) is not None:
        raise Problem(503, "unavailable", reason, retryable=True)
    return json_response({"status": "ready"})


async def _openapi(_: web.Request) -> web.Response:
    return json_response(document())
