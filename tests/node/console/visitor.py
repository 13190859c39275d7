"""An HTTP client for the pages of the console."""

import html
import re
from types import SimpleNamespace

import aiohttp
from yarl import URL

from actorkit._node.console.rendering import url
from actorkit.operations.access import operator_token


def bearer(system):
    """The header with the token of a system's journal."""
    return {"Authorization": f"Bearer {operator_token(system.store.secret)}"}


class Visitor:
    """A client that keeps cookies and does not follow redirects. Until it has a cookie, it sends the token."""

    def __init__(self, system, *, is_stranger=False):
        self._is_stranger = is_stranger
        self._origin = system.console_url.removesuffix("/console")
        self._system = system
        self.cookies = {}
        self.csrf = ""

    async def get(self, path, headers=None):
        return await self._request("GET", path, headers, None)

    async def post(self, path, fields=(), headers=None):
        return await self._request("POST", url(path), headers, [("csrf", self.csrf), *dict(fields).items()])

    async def sign_in(self, page_with_form=""):
        await self.post("/sign-in", {"name": "ann", "token": operator_token(self._system.store.secret)})
        self.csrf = re.search(
            r'name="csrf" value="(\w+)"', (await self.get(page_with_form or url("/dead-letters"))).html
        )[1]
        return self

    async def _request(self, method, path, headers, data):
        address = URL(self._origin + path, encoded=True)
        if not self.cookies and not self._is_stranger:
            headers = bearer(self._system) | (headers or {})
        async with (
            aiohttp.ClientSession(cookies=self.cookies) as session,
            session.request(method, address, headers=headers, data=data, allow_redirects=False) as response,
        ):
            self.cookies |= {name: cookie.value for name, cookie in response.cookies.items()}
            body = await response.text()
        text = " ".join(html.unescape(re.sub(r"<[^<>]*>", " ", body)).split())
        return SimpleNamespace(status=response.status, headers=response.headers, html=body, text=text)


def links(answer, text=""):
    found = re.findall(rf'<a [^>]*href="(/console[^"]*)"[^>]*>{text}', answer.html)
    return [html.unescape(link) for link in found]
