"""Lets the page that one node has served call the other nodes on its machine, and keeps all other sites out.

Each port is an origin of its own, so these calls need CORS. The origin alone proves nothing: any program can take the
port of a dead node. So the page also sends the node's *pass*, which it has read from ``/page/state``, and which no
other site can read. The pass is the name of a header, because a preflight request carries names but no values. It does
not replace a bearer token.
"""

import re
from hashlib import blake2b
from typing import Final

from aiohttp import web

from actorkit import ActorSystem

SYSTEM: Final = web.AppKey("system", ActorSystem)

_host_and_port: Final = re.compile(r"([A-Za-z0-9.-]+):[0-9]+").fullmatch


def page_pass(incarnation: str) -> str:
    """Return the name of the header that admits the page to a node. It changes when the node restarts."""
    return "page-" + blake2b(incarnation.encode(), digest_size=16, person=b"page").hexdigest()


def is_own_page(request: web.Request) -> bool:
    """Return whether a request, or its preflight, comes from this host and shows this node's pass."""
    origin = _host_and_port(request.headers.get("Origin", "").removeprefix("http://"))
    host = _host_and_port(request.headers.get("Host", ""))
    if origin is None or host is None or origin[1] != host[1]:
        return False
    own_pass = page_pass(request.app[SYSTEM].node.incarnation)
    if request.method == "OPTIONS":
        return own_pass in request.headers.get("Access-Control-Request-Headers", "")
    return own_pass in request.headers


async def add_cors_headers(request: web.Request, response: web.StreamResponse) -> None:
    """Let the page read every response, also one with which the node has refused the request."""
    if "Origin" not in request.headers or not is_own_page(request):
        return
    own_pass = page_pass(request.app[SYSTEM].node.incarnation)
    response.headers["Access-Control-Allow-Origin"] = request.headers["Origin"]
    response.headers["Access-Control-Allow-Headers"] = f"authorization, content-type, idempotency-key, {own_pass}"
    response.headers["Access-Control-Expose-Headers"] = "Served-By"
    response.headers["Access-Control-Max-Age"] = "600"
    response.headers["Cache-Control"] = "no-store"


def content_security_policy(request: web.Request) -> str:
    """Return the page's policy. It allows every port of the host, because nodes can join after the page has loaded."""
    host = _host_and_port(request.headers.get("Host", ""))
    others = "" if host is None else f" {host[1]}:*"
    return (
        f"default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'{others}; "
        "form-action 'none'; base-uri 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'"
    )
