"""The routes that read this node's view of all pools: the search, and its stream of server-sent events."""

import asyncio
import time
from collections.abc import AsyncGenerator
from contextlib import closing, suppress
from datetime import UTC, datetime
from functools import cached_property
from typing import Final

from aiohttp import web
from msgspec.structs import replace

from actorkit import ActorSystem
from actorkit.errors import InvalidCursor, RecoveryFailed
from actorkit.http import StreamEvent
from actorkit.problems import Problem
from actorkit.readmodel import Change, Changes, Derived, View
from examples.capacity_service.answers import AsOf, PoolEntry, age_ms
from examples.capacity_service.entity import Pool
from examples.capacity_service.http.exchange import CALLER, JSON, encode, read
from examples.capacity_service.http.requests import (
    POOLS_PER_PAGE,
    AvailabilityRequest,
    Body,
    invalid_cursor,
    parse_query,
)
from examples.capacity_service.http.tokens import TOKEN_HEADER, Token, decode_writes
from examples.capacity_service.views import Filter, RecentAnswers

READ_YOUR_WRITES_MAX_S: Final = 2.0
_AT_ONCE: Final = 100
"""The most events in one write. A slow client skips the values that become outdated meanwhile."""
_AVAILABILITY: Final = Body(AvailabilityRequest)


class Availability:
    def __init__(self, system: ActorSystem) -> None:
        self._system = system
        self._recent = RecentAnswers()

    @cached_property
    def _view(self) -> View[PoolEntry]:
        """The availability view, which exists once the system has started."""
        return self._system.view(Pool.availability)

    @cached_property
    def _encoded(self) -> Derived[PoolEntry, bytes]:
        """The JSON of each pool, which is encoded once after each change and not for each answer."""
        return self._view.derive(lambda entry: encode(entry.answer()))

    async def search(self, request: web.Request) -> web.Response:
        body = await read(request, _AVAILABILITY)
        if (text := request.headers.get(TOKEN_HEADER)) is not None:
            try:
                writes = decode_writes(text)
            except ValueError:
                raise Problem(400, "invalid-request", f"{TOKEN_HEADER} is damaged. Send it as you got it.") from None
            try:
                await self._shown(writes)
            except TimeoutError as error:
                raise Problem(504, "read-model-behind", str(error), retryable=True) from None
        return web.Response(body=await self.available(body), content_type=JSON)

    async def _shown(self, writes: list[Token]) -> None:
        """Wait until the read model shows these writes or, if none is listed, all writes that were answered so far."""
        begun_s = time.monotonic()
        left_s = READ_YOUR_WRITES_MAX_S
        for pool_id, version in writes:
            await self._view.wait_for(pool_id, version=version, deadline_s=left_s)
            left_s = max(0.0, READ_YOUR_WRITES_MAX_S - (time.monotonic() - begun_s))
        if not writes:
            await self._view.caught_up(deadline_s=left_s)

    async def available(self, body: AvailabilityRequest) -> bytes:
        """Answer a query from the local view. Raises ``Problem`` if the view is not ready."""
        self._check_read_model()
        # This node's pools are current. The entries of other nodes' pools may lag.
        as_of = AsOf(datetime.now(UTC), age_ms(self._system.read_model_age_s))
        wanted = body.filter()
        limit = body.limit or POOLS_PER_PAGE
        if isinstance(body.cursor, str):
            return b"%b%b}" % (await self._page(wanted, limit, body.cursor), encode(as_of))
        revision = self._view.revision
        pools = self._recent.get(revision, wanted, limit)
        if pools is None:
            pools = await self._page(wanted, limit, None)
            self._recent.keep(revision, wanted, limit, pools)
        return b"%b%b}" % (pools, encode(as_of))

    async def _page(self, wanted: Filter, limit: int, cursor: str | None) -> bytes:
        """Return the JSON of a page, up to the value of ``as_of``."""
        opening = b"{"
        try:
            try:
                pools, next = await self._pools(self._view, wanted, limit, cursor)
            except RecoveryFailed:
                if wanted.pool_ids is not None:
                    raise
                # One pool that cannot be loaded must not stop the search for all others.
                opening = b'{"incomplete":true,'
                pools, next = await self._pools(self._view.partial(), wanted, limit, cursor)
        except InvalidCursor:
            raise invalid_cursor() from None
        if next is None:
            return b'%b"pools":[%b],"truncated":false,"as_of":' % (opening, pools)
        return b'%b"pools":[%b],"truncated":true,"next":%b,"as_of":' % (opening, pools, encode(next))

    async def _pools(
        self, view: View[PoolEntry], wanted: Filter, limit: int, cursor: str | None
    ) -> tuple[bytes, str | None]:
        if wanted.slots:
            pools, next = await wanted.page_with_slots(view, limit, cursor)
            return b",".join(map(encode, wanted.answers(pools))), next
        page = wanted.select(view).page(limit=limit, cursor=cursor)
        return b",".join(self._encoded.of(page.entries)), page.next

    async def changes(self, request: web.Request) -> web.StreamResponse:
        """Stream the matching pools, ``current``, and then each change. A client resumes at its last event."""
        self._check_read_model()
        wanted = parse_query(request.query).filter()
        # What a position means depends on the process and on the filter.
        origin = f"{self._system.node}/{wanted.digest()}"
        # A new EventSource cannot send the header.
        last_id = request.headers.get("Last-Event-ID") or request.query.get("cursor", "")
        known, _, position = last_id.rpartition("/")
        after = int(position) if known == origin and position.isdecimal() and len(position) < 19 else None
        # A view that has not loaded refuses the stream. One pool that cannot be loaded must not end it for all others.
        with suppress(RecoveryFailed):
            len(self._view)
        with closing(self._view.partial().changes(present=True, after=after, **wanted.question(ids_too=True))) as found:
            response: web.StreamResponse = await request[CALLER].stream(_follow(wanted, found, origin))
        return response

    def _check_read_model(self) -> None:
        if (reason := self._system.read_model.not_ready) is not None:
            raise Problem(503, "unavailable", reason, retryable=True)


async def _follow(wanted: Filter, found: Changes[PoolEntry], origin: str) -> AsyncGenerator[object]:
    yield StreamEvent({"resumed": found.resumed}, "begin")
    # The view reports candidates, and a client must not hear that a pool has gone which it never had.
    shown: set[str] | None = None
    if not found.resumed:
        if wanted.has_false_candidates:
            shown = set()
        while found.position is None and (present := found.ready(_AT_ONCE)):
            if events := _events(wanted, present, shown):
                yield events
            await asyncio.sleep(0)
        yield StreamEvent({}, "current", f"{origin}/{found.position}")
    while changed := await found.batch(_AT_ONCE):
        if events := _events(wanted, changed, shown):
            if found.position is not None:  # A client can resume only after the whole batch.
                events[-1] = replace(events[-1], id=f"{origin}/{found.position}")
            yield events


def _events(wanted: Filter, changed: list[Change[PoolEntry]], shown: set[str] | None) -> list[StreamEvent]:
    candidates = (change.entry.value for change in changed if change.entry is not None)
    pools = {pool.pool_id: pool for pool in wanted.answers(wanted.matching(candidates))}
    events: list[StreamEvent] = []
    for change in changed:
        if change.id in pools:
            events.append(StreamEvent(pools[change.id], "pool"))
        elif shown is None or change.id in shown:
            events.append(StreamEvent({"pool_id": change.id}, "gone"))
    if shown is not None:
        shown.difference_update(change.id for change in changed)
        shown.update(pools)
    return events
