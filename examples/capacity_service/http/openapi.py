"""The OpenAPI 3.1 document, generated from the types of the requests and answers."""

from __future__ import annotations

from functools import cache
from typing import Annotated, Any, Final

import msgspec
from msgspec import UNSET, UnsetType

from actorkit.problems import Problem
from examples.capacity_service.answers import (
    AvailabilityAnswer,
    ConfirmAllAnswer,
    PoolAnswer,
    PoolDescription,
    ReleaseAllAnswer,
    ReleaseAnswer,
    ReservationAnswer,
    ReserveAllAnswer,
    ReserveAnswer,
)
from examples.capacity_service.http.hints import NODE_TOKEN_PATTERN, OWNER_HEADER, SERVED_BY_HEADER
from examples.capacity_service.http.requests import (
    AvailabilityRequest,
    ChangeRequest,
    ConfirmAllRequest,
    ConfirmRequest,
    PoolRequest,
    ReleaseAllRequest,
    ReleaseRequest,
    ReserveAllRequest,
    ReserveRequest,
)
from examples.capacity_service.http.reserve_each import ReserveEachAnswer, ReserveEachItem, ReserveEachRequest
from examples.capacity_service.http.times import TIME_MAX_CHARS, TIME_PATTERN
from examples.capacity_service.http.tokens import TOKEN_PATTERN
from examples.capacity_service.ids import ID_PATTERN, RESERVATION_PATTERN

__all__ = ["document"]

Json = dict[str, Any]


class Health(msgspec.Struct):
    """The node runs, or is ready."""

    status: str


class ProblemDetails(msgspec.Struct):
    """What went wrong (RFC 9457). The last segment of ``type`` is its name."""

    type: str
    title: str
    status: int
    detail: str
    retryable: bool
    index: Annotated[int, msgspec.Meta(ge=0, description="The rejected item of a list, from 0.")] | UnsetType = UNSET
    pool_id: Annotated[str, msgspec.Meta(description="The pool that rejected that item.")] | UnsetType = UNSET
    moved_to: (
        Annotated[str, msgspec.Meta(description="The id under which a moved reservation goes on.")] | UnsetType
    ) = UNSET


def _parameter(place: str, name: str, schema: Json) -> Json:
    return {"in": place, "name": name, "required": place == "path", "schema": {"type": "string"} | schema}


def _token_header(name: str, description: str, *, required: bool) -> Json:
    schema = {"type": "string", "pattern": NODE_TOKEN_PATTERN}
    return {name: {"description": description, "required": required, "schema": schema}}


_SERVED_BY: Final = _token_header(
    SERVED_BY_HEADER, "The opaque token of the node that answered. It changes when the node restarts.", required=True
)
_OWNER: Final = _token_header(
    OWNER_HEADER,
    "A hint: the token of the node that owns the pool, which answers requests about it without a hop. Absent if the "
    "owner is unknown, or the request was rejected before its pool was read.",
    required=False,
)
_ABOUT_ONE_POOL: Final = (PoolAnswer, ReserveAnswer, ReleaseAnswer, PoolDescription, ReservationAnswer)
_KEY: Final = _parameter(
    "header", "Idempotency-Key", {"minLength": 1, "maxLength": 128, "pattern": "^[!-~]([ -~]*[!-~])?$"}
)
_TOKEN: Final = _parameter("header", "X-Consistency-Token", {"pattern": TOKEN_PATTERN})
_POOL_ID: Final = _parameter("path", "pool_id", {"pattern": ID_PATTERN})
_RESERVATION_ID: Final = _parameter("path", "reservation_id", {"pattern": RESERVATION_PATTERN})
_AT: Final = (
    _parameter("query", "at_version", {"type": "integer", "minimum": 0, "maximum": 10**18 - 1}),
    _parameter("query", "at_time", {"format": "date-time", "pattern": TIME_PATTERN, "maxLength": TIME_MAX_CHARS}),
)
_ANY: Final = (400, 401, 403, 500, 503)
_WRITE: Final = (*_ANY, 413, 415, 422, 429, 504)

_CALLS: Final[tuple[tuple[str, str, Any, Any, tuple[Json, ...], tuple[int, ...]], ...]] = (
    ("post", "/rpc/pools", PoolRequest, PoolAnswer, (_KEY,), (*_WRITE, 409)),
    ("post", "/rpc/reserve", ReserveRequest, ReserveAnswer, (_KEY,), (*_WRITE, 404, 409)),
    ("post", "/rpc/reserve-each", ReserveEachRequest, ReserveEachAnswer, (_KEY,), (*_ANY, 413, 415, 429)),
    ("post", "/rpc/release", ReleaseRequest, ReleaseAnswer, (_KEY,), (*_WRITE, 404)),
    ("post", "/rpc/reserve-all", ReserveAllRequest, ReserveAllAnswer, (_KEY,), (*_WRITE, 404, 409)),
    ("post", "/rpc/release-all", ReleaseAllRequest, ReleaseAllAnswer, (_KEY,), (*_WRITE, 404)),
    ("post", "/rpc/confirm", ConfirmRequest, ReservationAnswer, (_KEY,), (*_WRITE, 404, 409)),
    ("post", "/rpc/confirm-all", ConfirmAllRequest, ConfirmAllAnswer, (_KEY,), (*_WRITE, 404, 409)),
    ("post", "/rpc/change", ChangeRequest, ReserveAnswer, (_KEY,), (*_WRITE, 404, 409)),
    ("post", "/rpc/availability", AvailabilityRequest, AvailabilityAnswer, (_TOKEN,), (*_ANY, 413, 415, 429, 504)),
    # GET /rpc/availability/changes is left out: a tool that calls every route would wait for its endless answer.
    ("get", "/rpc/pools/{pool_id}", None, PoolDescription, (_POOL_ID, *_AT), (*_ANY, 404, 429)),
    ("get", "/rpc/reservations/{reservation_id}", None, ReservationAnswer, (_RESERVATION_ID,), (*_ANY, 404, 429)),
    ("get", "/health/live", None, Health, (), ()),
    ("get", "/health/ready", None, Health, (), (503,)),
)
"""Method, path, body, answer, parameters, and the statuses of problems."""


@cache
def document() -> Json:
    """Return the body of ``GET /openapi.json``."""
    types = {type for call in _CALLS for type in call[2:4] if type is not None} | {ProblemDetails, ReserveEachItem}
    template = "#/components/schemas/{name}"
    _, schemas = msgspec.json.schema_components(sorted(types, key=str), ref_template=template)
    # The request accepts any item, because an invalid one has a result of its own.
    invalid = {"description": "Anything else gets a result with status 400."}
    schemas["ReserveEachRequest"]["properties"]["reservations"]["items"] = {"anyOf": [_ref(ReserveEachItem), invalid]}
    schemas["ReserveAnswer"]["properties"]["expires_at"]["format"] = "date-time"
    schemas["ReserveEachResult"]["properties"]["body"] = {"anyOf": [_ref(ReserveAnswer), _ref(ProblemDetails)]}
    paths: Json = {}
    for method, path, body, answer, parameters, statuses in _CALLS:
        problem = {"description": "a problem", "content": {Problem.media_type: {"schema": _ref(ProblemDetails)}}}
        answered = {"description": answer.__doc__, "content": {"application/json": {"schema": _ref(answer)}}}
        headers = {"headers": _SERVED_BY | _OWNER if answer in _ABOUT_ONE_POOL else _SERVED_BY}
        operation: Json = {
            "parameters": list(parameters),
            "responses": {"200": answered | headers} | {str(status): problem | headers for status in sorted(statuses)},
        }
        if body is not None:
            operation["summary"] = body.__doc__
            operation["requestBody"] = {"required": True, "content": {"application/json": {"schema": _ref(body)}}}
        paths.setdefault(path, {})[method] = operation
    description = {"openapi": "3.1.0", "info": {"title": "Capacity service", "version": "1.0.0"}, "paths": paths}
    encoded = msgspec.json.encode({**description, "components": {"schemas": schemas}})
    # Schemas have JavaScript's patterns, which know no \\Z.
    return msgspec.json.decode(encoded.replace(rb"\\Z", b"$"), type=Json)


def _ref(type: type[Any]) -> Json:
    return {"$ref": f"#/components/schemas/{type.__name__}"}
