"""Lists the reservations of a pool, oldest first.

The pool finds a reservation only by its id. If it iterated over them, each rollback would have to restore their order.
The journal has that order already. So a page reads the next grants from the pool's events, on the node that got the
request, and asks the pool for their present state.
"""

from contextlib import aclosing
from typing import Final

from msgspec import UNSET

from actorkit import ActorSystem
from actorkit.errors import InvalidCursor
from examples.capacity_service.answers import ReservationAnswer, ReservationPage
from examples.capacity_service.entity import Pool
from examples.capacity_service.events import Held, Reserved

_EVENTS_MAX: Final = 5_000
"""One page reads at most this many events, so it is short if most of them are of no interest."""
_ASKED_AT_ONCE: Final = 250
_ASKED_WITH_SLOTS: Final = 20
"""So many reservations fit into one reply, even with the most slots and the longest ids."""


async def list_reservations(
    system: ActorSystem, pool_id: str, *, status: str | None = None, limit: int = 100, cursor: str | None = None
) -> ReservationPage:
    """Return one page. Raises ``PoolNotFound`` and ``InvalidCursor``."""
    pool = system.get(Pool, pool_id)
    described = await pool.describe()
    newest = described.version
    at_once = _ASKED_AT_ONCE if described.slots is UNSET else _ASKED_WITH_SLOTS
    after = 0 if cursor is None else _version_in(cursor, pool_id, newest)
    last = min(newest, after + _EVENTS_MAX)
    found: list[tuple[int, ReservationAnswer]] = []
    grants: list[tuple[int, str]] = []
    async with aclosing(system.events(Pool, pool_id, after=after)) as events:
        while after < last and len(found) <= limit:
            stored = await anext(events)
            after = stored.version
            if isinstance(stored.event, Reserved | Held):
                grants.append((after, stored.event.part))
            if len(grants) == at_once or after >= last:
                for version, state in await pool.reservations(grants):
                    answer = state.answer()
                    if status in (None, answer.status):
                        found.append((version, answer))
                grants = []
    if len(found) > limit:
        after = found[limit][0] - 1
    page = [answer for _, answer in found[:limit]]
    if after >= newest:
        return ReservationPage(page, truncated=False)
    return ReservationPage(page, truncated=True, next=f"{pool_id}~{after}")


def _version_in(cursor: str, pool_id: str, newest: int) -> int:
    of_pool, _, version = cursor.partition("~")
    if of_pool != pool_id or not version.isdecimal() or len(version) > 19 or int(version) > newest:
        raise InvalidCursor("This is no cursor of this pool.")
    return int(version)
