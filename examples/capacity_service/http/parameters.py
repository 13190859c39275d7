"""The query parameters of requests."""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Final, cast

from aiohttp import web
from msgspec import UNSET, Struct, ValidationError, convert
from msgspec.structs import astuple

from actorkit.problems import Problem
from examples.capacity_service.http.openapi import VERSION_MAX
from examples.capacity_service.http.times import parse_time, restore_plus, to_us

__all__ = ["check_body", "check_names", "moment"]

_is_version: Final = re.compile(r"(0|[1-9][0-9]{0,17})(\.0+)?").fullmatch
_PAST: Final = ("at_version", "at_time")
_TAKEN: Final = {
    "/rpc/availability/changes": ("pool_ids", "region", "starts_before", "ends_after", "labels", "min_remaining"),
    "/rpc/pools/{pool_id}": _PAST,
    "/rpc/pools/{pool_id}/reservations": ("status", "limit", "cursor"),
}
_LACKED: Final = {
    "/rpc/availability": _PAST,
    "/rpc/availability/changes": _PAST,
    "/rpc/pools/{pool_id}/reservations": (*_PAST, "reservation_id", "quantity", "held", "expires_at", "confirmed"),
    "/rpc/reservations/{reservation_id}": _PAST,
}
"""The parameters by which a client asks for another answer than the route would give."""


def check_names(request: web.Request, route: str) -> None:
    """Refuse a parameter if the answer would be wrong without its effect. Ignore all others."""
    query = request.query
    taken = _TAKEN.get(route, ())
    for name, text in query.items():
        if name in taken and name != "pool_ids" and text != query[name]:
            raise Problem(400, "invalid-request", f"The query parameter {name} has several values. Give it once.")
        meant = _meant(name, taken)
        if text and meant not in query and meant in taken:
            raise Problem(400, "invalid-request", f"This route has no query parameter {name!r:.80}. Use {meant}.")
        if text and name in _LACKED.get(route, ()):
            raise Problem(400, "invalid-request", f"This route has no query parameter {name}. Leave it out.")


def check_body(request: web.Request, body: object, but: str = "") -> None:
    """Refuse a parameter that is named like a member of the body or of its items, unless the body agrees with it."""
    if not isinstance(body, Struct):
        return
    members = dict(zip(body.__struct_encode_fields__, astuple(body), strict=True))
    for name, text in request.query.items():
        meant = _meant(name, members)
        if not text or meant not in members or meant in (but, "idempotency_key"):
            continue
        if meant == "pool_id" and text == getattr(body, "pool_id", None):
            continue  # A change without a pool stays in its own.
        if not _agrees(members[meant], text):
            detail = f"This route has no query parameter {name!r:.80}. Send {meant} in the JSON body."
            raise Problem(400, "invalid-request", detail)
    for items in members.values():
        if isinstance(items, list):
            for item in cast("list[object]", items):
                check_body(request, item)


def _meant(name: str, known: Collection[str]) -> str:
    """Some clients write a list as ``pool_ids[]`` or as ``pool_id``, and an object as ``labels[kind]``."""
    if name == "pool_id" and "pool_ids" in known:
        return "pool_ids"
    return name.partition("[")[0]


def _agrees(member: object, text: str) -> bool:
    """Only numbers and flags have defaults. Any other value is the client's own, in whatever spelling."""
    if not isinstance(member, int):
        return member is not UNSET
    try:
        return convert(text, type(member), strict=False) == member
    except ValidationError:
        return False


def moment(request: web.Request) -> tuple[int | None, int | None]:
    """Return the parameters ``at_version`` and ``at_time``, of which at most one is given."""
    version = request.query.get("at_version")
    time = request.query.get("at_time")
    if version is not None and time is not None:
        raise Problem(400, "invalid-request", "Give at_version or at_time, not both.")
    if version is not None:
        match = _is_version(version)
        if match is None:
            raise Problem(400, "invalid-request", f"at_version must be a whole number from 0 to {VERSION_MAX}.")
        return int(match[1]), None
    if time is None:
        return None, None
    try:
        return None, to_us(parse_time(restore_plus(time)))
    except ValueError as error:
        raise Problem(400, "invalid-request", f"at_time: {error}") from None
