"""The OpenAPI 3.1 document, generated from the types of the requests and answers."""

from functools import cache
from typing import Any, Final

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
    ReservationPage,
    ReserveAllAnswer,
    ReserveAnswer,
)
from examples.capacity_service.http.requests import (
    KEY_MAX_CHARS,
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

Json = dict[str, Any]

VERSION_MAX: Final = 10**18 - 1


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
    index: int | UnsetType = UNSET
    pool_id: str | UnsetType = UNSET
    moved_to: str | UnsetType = UNSET
    remaining: int | UnsetType = UNSET
    requested: int | UnsetType = UNSET
    slot: str | UnsetType = UNSET
    version: int | UnsetType = UNSET


_MEANINGS: Final = {
    "pool_id": "The pool's id.",
    "reservation_id": "The full id, as /rpc/reserve has returned it.",
    "capacity": "The number of units. A new pool needs this or `slots`. It may fall below what is reserved.",
    "add_capacity": "Units to add, or to take away if negative. Give this instead of `capacity`.",
    "if_version": "The version that the pool must have, or 0 if it must be new.",
    "closed": "A closed pool grants no units, and is left out of availability. `false` opens it again.",
    "closes_at": "The time at which the pool closes by itself. Null removes it.",
    "region": "Any text, for searching. Null removes it.",
    "starts_at": "The start of the event or stay, only for searching. Null removes it.",
    "ends_at": "The end of the event or stay. It is only for searching, and does not end the sale. Null removes it.",
    "labels": "Names and values, for searching. They replace all earlier ones.",
    "quantity": "The number of units.",
    "slots": "In a pool with slots: the ones to take, all or nothing. The reservation has its quantity in each.",
    "hold_s": "Makes this a hold, whose units are free again after so many seconds unless it is confirmed.",
    "only_unconfirmed": "Release nothing unless this is an unconfirmed hold.",
    "idempotency_key": "The key that /rpc/reserve takes in the header Idempotency-Key.",
    "reservations": "Bodies of /rpc/reserve.",
    "releases": "Bodies of /rpc/release.",
    "confirmations": "Bodies of /rpc/confirm.",
    "pool_ids": "Only these pools. Unknown ones are left out.",
    "starts_before": "Only pools whose `starts_at` is before this time.",
    "ends_after": "Only pools whose `ends_at` is after this time.",
    "min_remaining": "Only pools with at least so many free units.",
    "limit": "The most items in one page.",
    "cursor": "The `next` of the previous page.",
    "status": "Only reservations with this status.",
    "at_version": "Show the pool as it was at this version.",
    "at_time": "Show the pool as it was at this time.",
    "Idempotency-Key": "A repeat with this key and body gets the first answer, and does nothing twice.",
    "X-Consistency-Token": "Stands for a write. Availability that is asked with this token shows that write.",
    "PoolRequest.slots": "The capacity of each named slot, instead of `capacity`. Null takes a slot out of the sale.",
    "ReserveRequest.reservation_id": "Your own id within the pool, such as an order number. A repeat is a retry.",
    "ReleaseRequest.quantity": "The most units to release. Without it, all are released.",
    "ChangeRequest.quantity": "The new number of units.",
    "ChangeRequest.pool_id": "The pool to move to. The reservation gets a new id.",
    "ChangeRequest.hold_s": "The unconfirmed hold then ends so many seconds from now.",
    "ChangeRequest.slots": "The slots from now on. A move to a pool with slots needs them.",
    "AvailabilityRequest.slots": "Only pools that have all these slots, with `min_remaining` in each.",
    "AvailabilityRequest.region": "Only pools of this region.",
    "AvailabilityRequest.labels": "Only pools that have all these labels.",
    "ProblemDetails.type": "Ends with the problem's name, such as `/problems/insufficient-capacity`.",
    "ProblemDetails.title": "The problem's name in words.",
    "ProblemDetails.status": "The HTTP status.",
    "ProblemDetails.detail": "The cause and the remedy, for people.",
    "ProblemDetails.retryable": "Whether it is safe and useful to send the same request again.",
    "ProblemDetails.index": "The rejected item of a list, from 0.",
    "ProblemDetails.pool_id": "The pool that rejected that item.",
    "ProblemDetails.moved_to": "The id under which a moved reservation goes on.",
    "ProblemDetails.remaining": "Of `insufficient-capacity`: the free units.",
    "ProblemDetails.requested": "Of `insufficient-capacity`: the units that were needed.",
    "ProblemDetails.slot": "Of `insufficient-capacity` and `slot-not-found`: the first such slot.",
    "ProblemDetails.version": "Of status 409: the pool's version.",
}
"""The description of each parameter and member. An entry with the name of its schema comes first."""
_PROBLEMS: Final = {
    400: "invalid-request",
    401: "unauthenticated",
    403: "forbidden",
    404: "pool-not-found, slot-not-found or reservation-not-found",
    408: "request-timeout",
    409: "insufficient-capacity, pool-closed, version-conflict, or reservation-conflict, -released or -expired",
    413: "request-too-large",
    415: "unsupported-media-type",
    422: "idempotency-key-reused",
    429: "overloaded: the request was not executed",
    500: "internal-error",
    503: "unavailable: the request was not executed",
    504: "outcome-unknown or read-model-behind",
}


def _parameter(place: str, name: str, schema: Json) -> Json:
    described = {"in": place, "name": name, "description": _MEANINGS[name], "required": place == "path"}
    return described | {"schema": {"type": "string"} | schema}


def _token_header(name: str, description: str, *, required: bool) -> Json:
    schema = {"type": "string", "pattern": "^[A-Za-z0-9_-]{1,64}$"}
    return {name: {"description": description, "required": required, "schema": schema}}


_SERVED_BY: Final = _token_header(
    "Served-By", "The opaque token of the node that answered. It changes when the node restarts.", required=True
)
_OWNER: Final = _token_header(
    "Pool-Owner",
    "A hint: the token of the node that owns the pool, which answers requests about it without a hop. Absent if the "
    "owner is unknown, or the request has not called the pool.",
    required=False,
)
_ABOUT_ONE_POOL: Final = (PoolAnswer, ReserveAnswer, ReleaseAnswer, PoolDescription, ReservationAnswer, ReservationPage)
_KEY: Final = _parameter(
    "header", "Idempotency-Key", {"minLength": 1, "maxLength": KEY_MAX_CHARS, "pattern": "^[!-~]([ -~]*[!-~])?$"}
)
_TOKEN: Final = _parameter("header", "X-Consistency-Token", {"pattern": TOKEN_PATTERN})
_POOL_ID: Final = _parameter("path", "pool_id", {"pattern": ID_PATTERN})
_RESERVATION_ID: Final = _parameter("path", "reservation_id", {"pattern": RESERVATION_PATTERN})
_AT: Final = (
    _parameter("query", "at_version", {"type": "integer", "minimum": 0, "maximum": VERSION_MAX}),
    _parameter("query", "at_time", {"format": "date-time", "pattern": TIME_PATTERN, "maxLength": TIME_MAX_CHARS}),
)
_PAGE: Final = (
    _parameter("query", "status", {"enum": ["held", "released", "expired"]}),
    _parameter("query", "limit", {"type": "integer", "minimum": 1, "maximum": 1_000, "default": 100}),
    _parameter("query", "cursor", {"maxLength": 1024}),
)
_WRITTEN: Final = {
    _TOKEN["name"]: {"description": _TOKEN["description"], "required": False, "schema": _TOKEN["schema"]}
}
_ANY: Final = (400, 401, 403, 500, 503)
_WRITE: Final = (*_ANY, 408, 413, 415, 422, 429, 504)

_CALLS: Final[tuple[tuple[str, str, Any, Any, tuple[Json, ...], tuple[int, ...]], ...]] = (
    ("save_pool", "/rpc/pools", PoolRequest, PoolAnswer, (_KEY,), (*_WRITE, 409)),
    ("reserve", "/rpc/reserve", ReserveRequest, ReserveAnswer, (_KEY,), (*_WRITE, 404, 409)),
    ("reserve_each", "/rpc/reserve-each", ReserveEachRequest, ReserveEachAnswer, (_KEY,), (*_ANY, 408, 413, 415, 429)),
    ("release", "/rpc/release", ReleaseRequest, ReleaseAnswer, (_KEY,), (*_WRITE, 404)),
    ("reserve_all", "/rpc/reserve-all", ReserveAllRequest, ReserveAllAnswer, (_KEY,), (*_WRITE, 404, 409)),
    ("release_all", "/rpc/release-all", ReleaseAllRequest, ReleaseAllAnswer, (_KEY,), (*_WRITE, 404)),
    ("confirm", "/rpc/confirm", ConfirmRequest, ReservationAnswer, (_KEY,), (*_WRITE, 404, 409)),
    ("confirm_all", "/rpc/confirm-all", ConfirmAllRequest, ConfirmAllAnswer, (_KEY,), (*_WRITE, 404, 409)),
    ("change", "/rpc/change", ChangeRequest, ReserveAnswer, (_KEY,), (*_WRITE, 404, 409)),
    (
        "availability",
        "/rpc/availability",
        AvailabilityRequest,
        AvailabilityAnswer,
        (_TOKEN,),
        (*_ANY, 408, 413, 415, 429, 504),
    ),
    # GET /rpc/availability/changes is left out: a tool that calls every route would wait for its endless answer.
    ("get_pool", "/rpc/pools/{pool_id}", None, PoolDescription, (_POOL_ID, *_AT), (*_ANY, 404, 429)),
    (
        "list_reservations",
        "/rpc/pools/{pool_id}/reservations",
        None,
        ReservationPage,
        (_POOL_ID, *_PAGE),
        (*_ANY, 404, 429),
    ),
    (
        "get_reservation",
        "/rpc/reservations/{reservation_id}",
        None,
        ReservationAnswer,
        (_RESERVATION_ID,),
        (*_ANY, 404, 429),
    ),
    ("live", "/health/live", None, Health, (), ()),
    ("ready", "/health/ready", None, Health, (), (503,)),
)
"""Operation id, path, body (a GET has none), answer, parameters, and the statuses of problems."""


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
    for name, schema in schemas.items():
        if name.endswith("Request") or name in ("ReserveEachItem", "ProblemDetails"):
            owner = name.replace("ReserveEachItem", "ReserveRequest")
            for member, described in schema["properties"].items():
                described["description"] = _MEANINGS.get(f"{owner}.{member}") or _MEANINGS[member]
    paths: Json = {}
    for id, path, body, answer, parameters, statuses in _CALLS:
        headers = dict(_SERVED_BY)
        if answer in _ABOUT_ONE_POOL:
            headers |= _OWNER
        if _KEY in parameters:
            headers |= _WRITTEN
        responses = {"200": _response(answer.__doc__, "application/json", answer, headers)}
        for status in sorted(statuses):
            responses[str(status)] = _response(_PROBLEMS[status], Problem.media_type, ProblemDetails, headers)
        operation: Json = {"operationId": id, "parameters": list(parameters), "responses": responses}
        if 401 in statuses:
            # A node without --http-tokens needs no token.
            operation["security"] = [{"bearer": []}, {}]
        method = "get"
        if body is not None:
            method = "post"
            operation["summary"] = body.__doc__
            operation["requestBody"] = {"required": True, "content": {"application/json": {"schema": _ref(body)}}}
        paths[path] = {method: operation}
    description = {"openapi": "3.1.0", "info": {"title": "Capacity service", "version": "1.0.0"}, "paths": paths}
    bearer = {"type": "http", "scheme": "bearer", "description": "A token from the file of --http-tokens."}
    components = {"schemas": schemas, "securitySchemes": {"bearer": bearer}}
    encoded = msgspec.json.encode({**description, "components": components})
    # Schemas have JavaScript's patterns, which know no \\Z.
    return msgspec.json.decode(encoded.replace(rb"\\Z", b"$"), type=Json)


def _response(description: str | None, media_type: str, body: type[Any], headers: Json) -> Json:
    return {"description": description, "content": {media_type: {"schema": _ref(body)}}, "headers": headers}


def _ref(type: type[Any]) -> Json:
    return {"$ref": f"#/components/schemas/{type.__name__}"}
