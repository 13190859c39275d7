"""The query parameters of requests."""

import re
from typing import Final

from aiohttp import web

from actorkit.problems import Problem
from examples.capacity_service.http.openapi import VERSION_MAX
from examples.capacity_service.http.times import parse_time, restore_plus, to_us

_is_version: Final = re.compile(r"(0|[1-9][0-9]{0,17})(\.0+)?").fullmatch
_FILTERS: Final = ("pool_ids", "region", "starts_before", "ends_after", "labels", "min_remaining", "slots")
_TAKEN: Final = {
    "/rpc/availability/changes": (*_FILTERS, "cursor"),
    "/rpc/pools/{pool_id}": ("at_version", "at_time"),
    "/rpc/pools/{pool_id}/reservations": ("status", "limit", "cursor"),
    "/page/state": ("search", "cursor"),
}
"""The parameters of each route. The other routes take none."""


def check_names(request: web.Request) -> None:
    """Refuse a parameter that the route does not take, and several values where it takes one."""
    query = request.query
    resource = request.match_info.route.resource
    if resource is None:
        return
    taken = _TAKEN.get(resource.canonical, ())
    for name, text in query.items():
        if name not in taken:
            if taken:
                remedy = f"It takes {', '.join(taken)}."
            elif request.method == "POST":
                remedy = "Send its arguments in the JSON body."
            else:
                remedy = "Leave it out."
            raise Problem(400, "invalid-request", f"This route has no query parameter {name!r:.80}. {remedy}")
        if name not in ("pool_ids", "slots") and text != query[name]:
            raise Problem(400, "invalid-request", f"The query parameter {name} has several values. Give it once.")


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
