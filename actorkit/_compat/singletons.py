"""Deprecated singletons: entities with a fixed id, whose command ``started`` runs when a node takes their shard."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, Final

from actorkit.errors import CallError, ConfigurationError
from actorkit.ids import PersistenceId
from actorkit.logs import get_logger
from actorkit.persistence.calls import Call, Handler
from actorkit.persistence.declaration import entity_type_of

if TYPE_CHECKING:
    from actorkit.sharding.region import Region


INSTEAD_OF_SINGLETONS: Final = "use an entity with a fixed id whose command sets its own reminder"
SINGLETON_ID: Final = "singleton"
_POLL_S: Final = 0.5
_RETRY_FIRST_S: Final = 0.1
_RETRY_MAX_S: Final = 10.0

_log = get_logger("actorkit.sharding")


def started_handler(cls: type[Any]) -> Handler:
    """Return the command ``started``. Raises ``ConfigurationError`` unless it can be called without arguments."""
    handler = entity_type_of(cls).handlers.get("started")
    problem = f"{cls.__qualname__} cannot be a singleton: give it a command `def started(self) -> None`."
    if handler is None or not handler.kind.writes:
        raise ConfigurationError(problem)
    try:
        handler.signature.bind((), {})
    except TypeError as error:
        raise ConfigurationError(problem) from error
    return handler


def start_singleton(region: Region, cls: type[Any]) -> None:
    """Call ``started`` now, ahead of the program's own calls, and after each takeover until the region stops."""
    handler = started_handler(cls)
    pid = PersistenceId(entity_type_of(cls).name, SINGLETON_ID)
    shard = region.shard_of(str(pid))

    def begin() -> asyncio.Future[Any]:
        future = region.begin(Call(region, pid, handler, handler.signature.bind((), {})))
        # The task below may be cancelled before it reads the outcome.
        future.add_done_callback(lambda done: done.cancelled() or done.exception())
        return future

    async def keep_started(call: asyncio.Future[Any]) -> None:
        retry_s = _RETRY_FIRST_S
        while True:
            try:
                await call
            except CallError as error:
                if region.is_stopping:
                    return
                _log.warning("singleton.not_started", singleton=str(pid), why=str(error), again_in_s=retry_s)
                await asyncio.sleep(retry_s)
                retry_s = min(2 * retry_s, _RETRY_MAX_S)
            else:
                retry_s, tenure = _RETRY_FIRST_S, shard.served_tenure
                while shard.served_tenure in (tenure, None):
                    await asyncio.sleep(_POLL_S)
            call = begin()

    region.tasks.begin(keep_started(begin()), "actorkit.singleton")
