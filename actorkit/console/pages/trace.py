"""The lineage of a request or an event: what led to it, and everything that it caused."""

from __future__ import annotations

from typing import Final

from aiohttp import web

from actorkit.console.page import Page, PageError, Route
from actorkit.queries.lineage import read_lineage

__all__ = ["ROUTES"]

_EVENTS_MAX: Final = 500


async def trace(page: Page) -> web.Response:
    id = page.text("of")
    lineage = await read_lineage(page.source.store, id, limit=_EVENTS_MAX)
    if lineage is None:
        detail = "Give an event as type/id/version, or the request of actorkit.context(request=...)."
        raise PageError(404, f"There is no event or request {id}", detail)
    nodes = [node for _, node in lineage.walk()]
    return page.render(
        "trace.html", lineage=lineage, commands=len(nodes), entities=len({each.entity for each in nodes})
    )


ROUTES: Final = [Route("GET", "/trace", trace)]
