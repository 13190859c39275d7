"""The search box: finds entities and runs by a part of their id, and events and requests by their whole id."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from aiohttp import web

from actorkit.console.page import Page, Route, redirect
from actorkit.console.rendering import url
from actorkit.errors import ConfigurationError
from actorkit.queries.entities import find_entities
from actorkit.queries.lineage import read_lineage
from actorkit.queries.runs import RunFilter, newest_runs

__all__ = ["ROUTES"]

_SHOWN_MAX: Final = 10


async def search(page: Page) -> web.Response:
    store, text = page.source.store, page.text("q").strip()
    if not text:
        return redirect(url("/entities"))
    if "/" in text and await store.read_stream(text, after=0, limit=1):
        return redirect(url("/entity", id=text))
    # A PostgreSQL journal may lack the index of lineage. The search for ids still works then.
    with suppress(ConfigurationError):
        if await read_lineage(store, text, limit=1) is not None:
            return redirect(url("/trace", of=text))
    types = [each.type for each in await page.source.entity_counts.get()]
    type, slash, id = text.partition("/")
    if slash and type in types:
        return redirect(url("/entities", type=type, q=id))
    entities = {type: await find_entities(store, type, containing=text, limit=_SHOWN_MAX) for type in types}
    runs = await newest_runs(store, RunFilter(id_contains=text), limit=_SHOWN_MAX)
    found = {type: rows for type, rows in entities.items() if rows}
    return page.render("search.html", text=text, entities=found, runs=runs, most=_SHOWN_MAX)


ROUTES: Final = [Route("GET", "/search", search)]
