"""The console's HTTP entry point: access checks, routing, security headers and error pages."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from hashlib import blake2b
from importlib.resources import files
from typing import Final
from urllib.parse import parse_qs

import structlog
from aiohttp import web

from actorkit.console.access import Session, Signer, is_cross_site
from actorkit.console.page import Page, PageError, Route, redirect
from actorkit.console.pages import ROUTES
from actorkit.console.rendering import ROOT
from actorkit.console.source import Host, Source
from actorkit.errors import ActorkitError, ConfigurationError, EventError, Rejected
from actorkit.operations.access import is_foreign_page, is_local, is_token, operator_token

__all__ = ["Console"]

_log = structlog.get_logger("actorkit.console")

_HEADERS: Final = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; "
        "form-action 'self'; base-uri 'none'; frame-ancestors 'none'"
    ),
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
}
_STATIC: Final = {"console.css": "text/css", "console.js": "text/javascript", "logo.svg": "image/svg+xml"}
_FORM_MAX_BYTES: Final = 16 << 20
_SIGN_IN_MAX_BYTES: Final = 1 << 15
_FIELDS_MAX: Final = 20_000
_AT_ONCE: Final = 4
_WAITING_MAX: Final = 64
_VIEW_MAX_S: Final = 60.0
_BEARER: Final = Session("bearer token", 0, "bearer")
"""Stands for a request with the token in its header, such as a proxy may add."""


class Console:
    """Answers the requests below ``/console``. Viewing needs a loopback address or the token. Actions need both
    the token and a CSRF token."""

    def __init__(self, host: Host) -> None:
        self._source = Source(host)
        self._token = operator_token(host.store.secret)
        self._signer = Signer(self._token)
        self._routes: dict[tuple[str, str], Route] = {(route.method, ROOT + route.path): route for route in ROUTES}
        folder = files("actorkit.console") / "static"
        self._static = {f"{ROOT}/static/{name}": ((folder / name).read_bytes(), kind) for name, kind in _STATIC.items()}
        self._free = asyncio.Semaphore(_AT_ONCE)
        self._waiting = 0

    async def handle(self, request: web.Request) -> web.StreamResponse:
        if request.path in self._static:
            response = self._file(request)
        else:
            response = await self._page(request)
            response.headers["Cache-Control"] = "no-store"
        response.headers.update(_HEADERS)
        return response

    def _file(self, request: web.Request) -> web.Response:
        body, kind = self._static[request.path]
        headers = {"ETag": f'"{blake2b(body, digest_size=8).hexdigest()}"', "Cache-Control": "no-cache"}
        if request.headers.get("If-None-Match") == headers["ETag"]:
            return web.Response(status=304, headers=headers)
        return web.Response(body=body, content_type=kind, charset="utf-8", headers=headers)

    async def _page(self, request: web.Request) -> web.Response:
        if is_token(request.headers.get("Authorization", ""), self._token):
            session: Session | None = _BEARER
        else:
            session = self._signer.session_of(request.cookies.get(self._signer.cookie_name, ""), time.time())
        page = Page(request, self._source, self._signer, session, session is not None or _is_local(request), {})
        try:
            return await self._dispatch(page)
        except PageError as error:
            problem = error
        except (ConfigurationError, EventError, Rejected) as error:
            problem = PageError(409, "That is not possible", str(error))
        except ActorkitError as error:
            problem = PageError(503, "The journal or the cluster did not answer", str(error))
        except TimeoutError:
            problem = PageError(504, "The page took too long", "Narrow the search, or use the command line.")
        except Exception:  # noqa: BLE001 - a page runs the user's code
            _log.exception("console.failed", path=request.path)
            problem = PageError(500, "The page failed", "The log of this process has the details under console.failed.")
        return page.render("error.html", status=problem.status, error=problem)

    async def _dispatch(self, page: Page) -> web.Response:
        request = page.request
        method = "GET" if request.method == "HEAD" else request.method
        route = self._routes.get((method, request.path.rstrip("/")))
        if not page.may_view and (route is None or route.access != "open"):
            return redirect(page.sign_in_url())
        if route is None:
            raise PageError(404, "There is no such page", "Check the address, or choose a section from the menu.")
        if method == "POST" and is_cross_site(request.headers):
            raise PageError(403, "Request blocked", "The form was sent by a page of another site.")
        if route.access == "act":
            if page.actions_problem:
                raise PageError(403, "Actions are turned off", page.actions_problem)
            if page.session is None:
                raise PageError(403, "Sign in first", "Actions need the journal's token. Nothing was changed.")
        page.parameters = await _parameters(request, _SIGN_IN_MAX_BYTES if route.access == "open" else _FORM_MAX_BYTES)
        if route.access == "open":
            return await route.handler(page)
        if route.access == "view":
            async with asyncio.timeout(_VIEW_MAX_S), self._turn():
                return await route.handler(page)
        if page.session is None or not self._signer.is_csrf_token(page.session, page.text("csrf")):
            raise PageError(403, "The form has expired", "Nothing was changed. Go back, reload the page and try again.")
        try:
            return await route.handler(page)
        finally:
            self._source.changed()

    @asynccontextmanager
    async def _turn(self) -> AsyncGenerator[None]:
        """Bounds the pages in progress, which share an event loop with the node's commands."""
        if self._waiting >= _WAITING_MAX:
            raise PageError(503, "The console is busy", f"{_WAITING_MAX} pages are in progress. Try again in a moment.")
        self._waiting += 1
        try:
            async with self._free:
                yield
        finally:
            self._waiting -= 1


def _is_local(request: web.Request) -> bool:
    """True for a request to a loopback address, by a name of this machine, that no proxy says it has forwarded."""
    own = None if request.transport is None else request.transport.get_extra_info("sockname")
    if own is None or not is_local(f"[{own[0]}]" if ":" in own[0] else own[0]):
        return False
    headers = request.headers
    if "Forwarded" in headers or "X-Forwarded-For" in headers:
        return False
    return not is_foreign_page(headers.get("Host", ""), headers.get("Origin"))


async def _parameters(request: web.Request, form_max_bytes: int) -> dict[str, list[str]]:
    try:
        if request.method == "POST":
            encoded = await request.clone(client_max_size=form_max_bytes).read()
        else:
            encoded = request.rel_url.raw_query_string.encode()
        return parse_qs(encoded.decode(), errors="strict", max_num_fields=_FIELDS_MAX)
    except web.HTTPRequestEntityTooLarge:
        raise PageError(413, "The form is too large", f"It may have at most {form_max_bytes:,} bytes.") from None
    except ValueError:
        raise PageError(400, "Invalid request", "The parameters are not UTF-8, or there are too many.") from None
