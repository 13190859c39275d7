"""The one guard in front of every route of the operations port and of ``actorkit console``.

The health checks and the sign-in page are open. Everything else needs the token, except that a client on this machine
may view. The guard also bounds the size of answers, and turns errors into problem details.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from typing import Final, Literal, NamedTuple, TypeAlias
from urllib.parse import quote

import structlog
from aiohttp import HttpVersion11, web

from actorkit._util.tasks import Tasks, log_crash
from actorkit.errors import ActorkitError, ConfigurationError, JournalError
from actorkit.journal.protocols import Store
from actorkit.operations.access import is_foreign_page, is_local, is_token, read_token
from actorkit.operations.sessions import Session, Signer
from actorkit.problems import Problem

_log = structlog.get_logger("actorkit.operations")

Access: TypeAlias = Literal["local", "token"]
Handler: TypeAlias = Callable[[web.Request], Awaitable[web.StreamResponse]]

ANSWER_MAX_BYTES: Final = 16 << 20
LIVE: Final = "/health/live"
READY: Final = "/health/ready"
CONSOLE: Final = "/console"

_TOKEN_POLL_S: Final = 2.0
_SIGN_IN: Final = f"{CONSOLE}/sign-in"
_OPEN: Final = frozenset({LIVE, READY, _SIGN_IN, f"{CONSOLE}/sign-out"})
_STATIC: Final = f"{CONSOLE}/static/"
_PROXY_HEADERS: Final = ("forwarded", "via", "x-forwarded-", "x-real-ip")
_BEARER: Final = Session("bearer token", 0, "bearer")
"""Stands for a request with the token in its header."""


class Visitor(NamedTuple):
    """The access rights of one request."""

    session: Session | None
    """Set if the client has shown the token, in this request or at sign-in."""
    may_view: bool
    signer: Signer


VISITOR: Final = web.RequestKey("visitor", Visitor)


def checked_access(given: str) -> Access:
    """Return the access mode. Raise ``ConfigurationError`` for a typo, which must not leave the port too open."""
    if given not in ("local", "token"):
        raise ConfigurationError("operations_access= or ACTORKIT_OPERATIONS_ACCESS must be 'local' or 'token'.")
    return "local" if given == "local" else "token"


class Guard:
    """Decides who may use a server of one journal."""

    def __init__(self, store: Store, access: Access, *, has_console: bool) -> None:
        self._store = store
        self._signer = Signer("")
        self._access = access
        self._has_console = has_console

    def application(self) -> web.Application:
        """An application without routes. The guard runs before any route or middleware that is added to it."""
        app = web.Application(middlewares=[self._check])
        app.cleanup_ctx.append(self._with_token)
        return app

    async def _with_token(self, _: web.Application) -> AsyncIterator[None]:
        """Read the token before the first request, and follow its rotations until the server stops."""
        self._signer = Signer(await read_token(self._store))
        tasks = Tasks("actorkit.token", log_crash)
        tasks.keep_running(self._follow_token)
        yield
        await tasks.close()

    async def _follow_token(self) -> None:
        while True:
            await asyncio.sleep(_TOKEN_POLL_S)
            # Operators need the port most while the journal is away, so the last token stays valid.
            with suppress(JournalError):
                self._signer = Signer(await read_token(self._store))

    @web.middleware
    async def _check(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        try:
            redirect = self._admit(request)
            return _bounded(await handler(request)) if redirect is None else redirect
        except web.HTTPException as error:
            problem = Problem(error.status, error.reason.lower().replace(" ", "-"), error.reason)
            problem.headers.update({name: error.headers[name] for name in ("Allow",) if name in error.headers})
        except Exception as error:  # noqa: BLE001 - routes run the user's code
            problem = Problem.of(error) if isinstance(error, ActorkitError | Problem) else _failed()
            if problem.status == 500:
                _log.exception("operations.failed", path=request.path)
            elif problem.retryable and problem is not error:  # An operator may see addresses.
                problem.detail = str(error)
        return web.Response(
            status=problem.status, headers=problem.headers, body=problem.json(), content_type=problem.media_type
        )

    def _admit(self, request: web.Request) -> web.Response | None:
        """Return ``None`` to let a request pass, or a redirect to the sign-in page. Raises ``Problem`` to reject it."""
        path, headers = request.path, request.headers
        is_page = self._has_console and (path == "/" or f"{path}/".startswith(f"{CONSOLE}/"))
        session = _BEARER if is_token(headers.get("Authorization", ""), self._signer.token) else None
        if session is None and is_page:
            session = self._signer.session_of(request.cookies.get(self._signer.cookie_name, ""), time.time())
        is_near = self._access == "local" and _is_on_loopback(request) and not _names_a_proxy(request)
        is_foreign = is_foreign_page(headers.get("Host", ""), headers.get("Origin"))
        may_view = session is not None or (is_near and not is_foreign and not _looks_proxied(request))
        request[VISITOR] = Visitor(session, may_view, self._signer)
        # The console posts forms that only view. It checks the session and the CSRF token of those that act.
        views = is_page or request.method in ("GET", "HEAD")
        if session is not None or (may_view and views) or path.rstrip("/") in _OPEN or path.startswith(_STATIC):
            return None
        if is_page:
            after = "" if request.method == "POST" else f"?next={quote(request.raw_path, '/:', errors='replace')}"
            return web.Response(status=303, headers={"Location": _SIGN_IN + after, "Cache-Control": "no-store"})
        if views and is_near and is_foreign:
            detail = "Without the token, this port accepts only a loopback name in Host, and no page of another site."
            raise Problem(403, "forbidden", detail)
        detail = "Send the operator token in the header Authorization: Bearer. `actorkit journal token` prints it."
        raise Problem(401, "unauthenticated", detail, headers={"WWW-Authenticate": "Bearer"})


def bracketed(host: str) -> str:
    """Return a host as it is written before a port, with brackets around an IPv6 address."""
    return f"[{host}]" if ":" in host else host


def _is_on_loopback(request: web.Request) -> bool:
    ends = (request.get_extra_info(name) for name in ("sockname", "peername"))
    return all(end and is_local(bracketed(end[0])) for end in ends)


def _names_a_proxy(request: web.Request) -> bool:
    return any(name.lower().startswith(_PROXY_HEADERS) for name in request.headers)


def _looks_proxied(request: web.Request) -> bool:
    """True for the marks of a proxy that adds no header: nginx speaks HTTP/1.0, and its ``$host`` has no port."""
    has_port = request.headers.get("Host", "").rpartition(":")[2].isdigit()
    return request.version < HttpVersion11 or not (has_port or request.get_extra_info("sockname")[1] == 80)


def _bounded(response: web.StreamResponse) -> web.StreamResponse:
    if (size_bytes := response.content_length or 0) > ANSWER_MAX_BYTES:
        detail = (
            f"The answer has {size_bytes:,} bytes, and the limit is {ANSWER_MAX_BYTES >> 20} MiB. Read large data with "
            "the command line. For /metrics, give your own metrics fewer label values."
        )
        raise Problem(500, "answer-too-large", detail)
    return response


def _failed() -> Problem:
    return Problem(500, "internal-error", "The log of this process has the details under operations.failed.")
