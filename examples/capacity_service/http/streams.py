"""Availability as a stream of server-sent events: the matching pools, ``current``, and then each change.

See the WHATWG's HTML standard, "Server-sent events". A client that reconnects resumes at its last event.
"""

import asyncio
from contextlib import suppress
from typing import Final

import msgspec
from aiohttp import web

from actorkit import ActorSystem
from actorkit.errors import Overloaded, RecoveryFailed
from actorkit.readmodel import Change, Changes
from examples.capacity_service.answers import PoolEntry
from examples.capacity_service.entity import Pool
from examples.capacity_service.http.requests import parse_query
from examples.capacity_service.views import Filter

__all__ = ["STREAMS", "changes", "end_streams"]

STREAMS: Final[web.AppKey[set[Changes[PoolEntry]]]] = web.AppKey("streams")
"""The open streams."""
STREAMS_MAX: Final = 200
HEARTBEAT_S: Final = 15.0
"""Heartbeats keep proxies from closing the connection, and reveal a client that has gone."""
STALLED_S: Final = 30.0
"""A client that reads nothing for this long is disconnected."""
AT_ONCE: Final = 100
"""The most events in one write. A slow client skips the values that become outdated meanwhile."""

_HEADERS: Final = {"Content-Type": "text/event-stream", "Cache-Control": "no-store", "X-Accel-Buffering": "no"}


async def changes(request: web.Request, system: ActorSystem, headers: dict[str, str]) -> web.StreamResponse:
    """Stream the changes, with these additional headers, until the client leaves or the node stops."""
    wanted = parse_query(request.query).filter()
    streams = request.app[STREAMS]
    if len(streams) >= STREAMS_MAX:
        raise Overloaded("the table of open streams", limit=STREAMS_MAX, retry_after_s=5.0, setting="STREAMS_MAX")
    # What a position means depends on the process and on the filter.
    origin = f"{system.node}/{wanted.digest()}"
    # A new EventSource cannot send the header.
    last_id = request.headers.get("Last-Event-ID") or request.query.get("cursor", "")
    known, _, position = last_id.rpartition("/")
    after = int(position) if known == origin and position.isdecimal() and len(position) < 19 else None
    view = system.view(Pool.availability)
    # A view that has not loaded refuses the stream. One pool that cannot be loaded must not end it for all others.
    with suppress(RecoveryFailed):
        len(view)
    found = view.partial().changes(present=True, after=after, **wanted.question(ids_too=True))
    response = web.StreamResponse(headers=_HEADERS | headers)
    streams.add(found)
    try:
        await response.prepare(request)
        if request.method != "HEAD":
            await _send(response, wanted, found, origin)
    except ConnectionError, TimeoutError:
        # The client has gone, or takes nothing.
        if request.transport is not None:
            request.transport.abort()
    finally:
        streams.discard(found)
        found.close()
    return response


async def end_streams(app: web.Application) -> None:
    """Close all streams at shutdown. Their clients reconnect to another node."""
    streams = app[STREAMS]
    for stream in tuple(streams):
        stream.close()


async def _send(response: web.StreamResponse, wanted: Filter, found: Changes[PoolEntry], origin: str) -> None:
    await response.write(_event("begin", {"resumed": found.resumed}))
    if not found.resumed:
        while found.position is None and (present := found.ready(AT_ONCE)):
            await _write(response, _events(wanted, present))
        await response.write(_event("current", {}, f"{origin}/{found.position}"))
    while True:
        try:
            async with asyncio.timeout(HEARTBEAT_S):
                changed = await found.batch(AT_ONCE)
        except TimeoutError:
            part = b":\n\n"
        else:
            if not changed:
                return
            part = _events(wanted, changed, "" if found.position is None else f"{origin}/{found.position}")
        await _write(response, part)


async def _write(response: web.StreamResponse, part: bytes) -> None:
    async with asyncio.timeout(STALLED_S):
        await response.write(part)
    # A write to a fast client does not wait, so a long backlog would keep the loop from all other work.
    await asyncio.sleep(0)


def _events(wanted: Filter, changed: list[Change[PoolEntry]], id: str = "") -> bytes:
    """Encode the changes. Only the last has the ``id``, because a client can resume only after all of them."""
    ids = [""] * (len(changed) - 1) + [id]
    pools = wanted.answers(change.entry.value for change in changed if change.entry is not None)
    return b"".join(
        _event("gone", {"pool_id": change.id}, id) if change.entry is None else _event("pool", next(pools), id)
        for change, id in zip(changed, ids, strict=True)
    )


def _event(name: str, data: object, id: str = "") -> bytes:
    identified = f"id: {id}\n" if id else ""
    return f"{identified}event: {name}\ndata: {msgspec.json.encode(data).decode()}\n\n".encode()
