"""Concurrency and rate limits, and the runs that hold permits or wait for them."""

from __future__ import annotations

from typing import Final

from aiohttp import web

from actorkit.console.page import Page, PageError, Route
from actorkit.console.source import CHECKED_MAX
from actorkit.limits import read_limit

__all__ = ["ROUTES"]

_ROWS: Final = 50


async def limits(page: Page) -> web.Response:
    found = await page.source.limits.get()
    return page.render("limits.html", limits=found[:CHECKED_MAX], is_cut=len(found) > CHECKED_MAX)


async def limit(page: Page) -> web.Response:
    name = page.text("name")
    status = await read_limit(page.source.store, name, key=page.text("key") or None, limit=_ROWS) if name else None
    if status is None:
        raise PageError(404, f"There is no limit {name}", "A limit appears once a run has used it.")
    return page.render("limit.html", limit=status, most=_ROWS)


ROUTES: Final = [Route("GET", "/limits", limits), Route("GET", "/limit", limit)]
