"""The route that streams one entity's events as server-sent events."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncGenerator, Collection
from contextlib import aclosing
from datetime import datetime
from functools import partial
from typing import Annotated, Any, Final, Union, cast

import msgspec

from actorkit.errors import DeclarationError, JournalUnavailable
from actorkit.http.failures import problem_of
from actorkit.http.inputs import Parameter, invalid
from actorkit.http.routes import Admitted, Route
from actorkit.http.schemas import encode
from actorkit.http.settings import ApiSettings
from actorkit.http.streams import EVENT_STREAM, Streams, accepts_stream
from actorkit.ids import PersistenceId
from actorkit.node import ActorSystem
from actorkit.persistence.declaration import entity_type_of
from actorkit.persistence.events import Event
from actorkit.persistence.stream_starts import Deleted
from actorkit.problems import Problem
from actorkit.sharding.event_envelope import EventEnvelope

LAST_ID_HEADER: Final = "Last-Event-ID"

_VERSION: Final[Any] = Annotated[int, msgspec.Meta(ge=0, le=2**53)]


class EventsRoute(Route):
    """``GET /cart/{id}/events``. The id of each server-sent event is the entity's version."""

    kind = "events"

    def __init__(
        self, cls: type[Any], listed: Collection[type[Event]], streams: Streams, settings: ApiSettings
    ) -> None:
        entity_type = entity_type_of(cls)
        super().__init__(cls, entity_type.name, "events", "Follow the events of an entity.")
        known: list[type[Event]] = [*entity_type.events, Deleted]
        if not isinstance(listed, Collection) or not listed or any(event not in known for event in listed):
            names = ", ".join(sorted(event.__name__ for event in known))
            raise DeclarationError(f"events has {listed!r} for {cls.__name__}. List some of its events: {names}.")
        self._type_name = entity_type.name
        self._streams = streams
        self._wait_max_s = settings.wait_max_s
        self._messages = {event: _message_class(event) for event in listed}
        self.returns = cast("Any", Union)[tuple(self._messages.values())]
        self.parameters = {"after": Parameter(_VERSION, "The last version that the client has seen.", 0)}

    async def perform(self, request: Admitted) -> tuple[int, Any]:
        headers = request.call.headers
        if not accepts_stream(headers.get("Accept", "")):
            raise Problem(406, "not-acceptable", f"This route only streams. Send Accept: {EVENT_STREAM}.")
        last_id = headers.get(LAST_ID_HEADER) or "0"
        if not re.fullmatch("[0-9]{1,18}", last_id):
            raise invalid(f"{LAST_ID_HEADER} is no version. Send the id of the last event that you have received.")
        # A browser reconnects to its first URL. The header cannot go back before an ``after`` that was authorized.
        after = max(request.arguments["after"], int(last_id))
        await self._streams.serve(request, self._chunks(request, after))
        return 200, None

    async def _chunks(self, request: Admitted, after: int) -> AsyncGenerator[bytes]:
        events: AsyncGenerator[EventEnvelope[Any]] = await request.run(partial(self._follow, request.call.id, after))
        async with aclosing(events):
            yield b""  # The response begins now, because the first event may be far off.
            try:
                async for stored in events:
                    # A subclass of a listed class is not listed, and may have more fields.
                    message_class = self._messages.get(stored.event.__class__)
                    if message_class is not None:
                        data = encode(message_class(stored.version, stored.time, stored.event))
                        yield b"id: %d\ndata: %b\n\n" % (stored.version, data)
            except Exception as error:  # noqa: BLE001 - the client gets a problem, and unexpected errors are logged
                # Skipping the event would leave a gap. A node of another release may be able to send it.
                problem = problem_of(error, self.where, {}, wrote=False, keyed=False)
                yield b"event: problem\ndata: %b\n\n" % problem.json()

    async def _follow(self, id: str, after: int, system: ActorSystem) -> AsyncGenerator[EventEnvelope[Any]]:
        # ``events`` checks the version too, but only once it is too late for a status.
        if after and not await self._has_reached(system, id, after):
            detail = f"The entity has not reached version {after}. Discard what you have, and start again."
            raise Problem(409, "version-not-reached", detail)
        return system.events(self.target, id, after=after)

    async def _has_reached(self, system: ActorSystem, id: str, version: int) -> bool:
        stream = str(PersistenceId.checked(self._type_name, id))
        try:
            async with asyncio.timeout(self._wait_max_s):
                return bool(await system.store.read_stream(stream, after=version - 1, limit=1))
        except (TimeoutError, JournalUnavailable):
            return True  # The stream outlasts the outage, whereas an error status would end an EventSource for good.


def _message_class(event: type[Event]) -> type[Any]:
    fields: list[Any] = [("version", int), ("time", Annotated[datetime, msgspec.Meta(tz=True)]), ("event", event)]
    name = f"{event.__name__}Message"
    return msgspec.defstruct(name, fields, module=event.__module__, tag=event.event_name, tag_field="type")
