"""An entity's stored rejections, newest first, from any time on."""

from collections.abc import Sequence
from datetime import datetime
from typing import Final, NamedTuple

from aiohttp import web

from actorkit._node.admin.rejections import rejections_before
from actorkit._node.admin.values import microseconds_of
from actorkit._node.console.page import Page, Route, redirect
from actorkit._node.console.rendering import url
from actorkit.journal.protocols import Recorded, Store
from actorkit.journal.records import LOG_END, Place
from actorkit.persistence.history import HistoryEntry, rejection_entry
from actorkit.transactions.history import Abort, abort_of

_ROWS: Final = 50
_SEARCHED_CALLS: Final = 10_000


class Rejection(NamedTuple):
    entry: HistoryEntry
    abort: Abort | None


async def rejections(page: Page) -> web.Response:
    store, pid = page.source.store, page.name()
    if (time := page.time("at")) is not None:
        return redirect(url("/rejections", id=str(pid), before_us=end_of(time)))
    before = asked_place(page)
    records, rest = await rejections_before(store, str(pid), before, limit=_ROWS, calls_max=_SEARCHED_CALLS)
    return page.render(
        "rejections.html",
        pid=pid,
        name=str(pid),
        rejections=await described(store, records),
        is_newest=before == LOG_END,
        rest=rest,
    )


def end_of(time: datetime) -> int:
    """The microsecond after a time's millisecond. Pages cut times off there, and such a time must find its record."""
    return max(microseconds_of(time), 0) // 1000 * 1000 + 1000


def asked_place(page: Page) -> Place:
    time_us = page.number("before_us")
    return LOG_END if time_us is None else (time_us, page.number("before") or 0)


async def described(store: Store, records: Sequence[Recorded], events: Sequence[Recorded] = ()) -> list[Rejection]:
    """Each entry gets the version that the entity had, as far as these consecutive ``events`` tell."""
    first = events[0].sequence - 1 if events else 0
    found: list[Rejection] = []
    for record in records:
        version = first + sum(each.position < record.position for each in events)
        found.append(Rejection(rejection_entry(record, version), await abort_of(store, record)))
    return found


ROUTES: Final[list[Route]] = [Route("GET", "/rejections", rejections)]
