"""Prepares a user's application for a ``Host``: finds its rules, and lets errors reach the guard."""

import sys
from collections.abc import Iterator

lazy from aiohttp import web

from actorkit._util.lazy_imports import dir_without_lazy_imports
from actorkit.http.rules import Rules, rules_of
lazy from actorkit.http.hosting.starlette_errors import add_error_handlers

__dir__ = dir_without_lazy_imports(globals())


def prepare_asgi(app: object) -> Rules:
    """Return the rules of ``app``, or else of the first Starlette application within it that has any."""
    if "starlette" not in sys.modules:
        return rules_of(app)
    return rules_of(app, *add_error_handlers(app))


def aiohttp_rules(app: web.Application) -> Rules:
    """Return the rules of ``app``, or else of its first sub-application that has any."""
    return rules_of(*_with_subapps(app))


def _with_subapps(app: web.Application) -> Iterator[web.Application]:
    yield app
    for resource in app.router.resources():
        info = resource.get_info()
        if "app" in info:
            yield from _with_subapps(info["app"])
