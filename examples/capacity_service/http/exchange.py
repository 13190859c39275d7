"""What all routes share: their caller, and JSON in and out."""

from typing import Any, Final

import msgspec
from aiohttp import web

from actorkit.http import Caller
from actorkit.problems import Problem
from examples.capacity_service.http.requests import Body

CALLER: Final = web.RequestKey("caller", Caller)
JSON: Final = "application/json"
STATUSES: Final = {
    "pool-not-found": 404,
    "reservation-not-found": 404,
    "slot-not-found": 404,
    "invalid-request": 400,
    "overloaded": 429,
}
"""The statuses of the rejections in ``domain`` that are not 409."""

encode: Final = msgspec.json.Encoder().encode


async def read[T](request: web.Request, body: Body[T]) -> T:
    """Decode the request's body. The node limits its size, and the time in which it must arrive."""
    # The usual header needs no parsing.
    if request.headers.get("Content-Type") != JSON and request.content_type != JSON:
        raise Problem(415, "unsupported-media-type", "The Content-Type must be application/json.")
    try:
        # As a rule the whole body has come with the headers, and there is nothing to wait for.
        if request.content.is_eof():
            return body.decode(request.content.read_nowait())
        return body.decode(await request.read())
    except web.RequestPayloadError:
        raise Problem(400, "invalid-request", "The body is incomplete, or does not match its headers.") from None


def json_response(value: Any, headers: dict[str, str] | None = None) -> web.Response:
    return web.Response(body=encode(value), headers=headers, content_type=JSON)
