"""The nginx configurations of the manual, with a real nginx in front of a real node."""

import re
from pathlib import Path
from urllib.parse import quote

import aiohttp
import pytest

from tests.operations.notes import PRIVATE, Note, ask, node
from tests.support.nginx import nginx

pytestmark = pytest.mark.slow

DOCS = Path(__file__).parents[2] / "docs"
BLOCK = re.compile(r"```nginx\n(.*?)```", re.DOTALL)
BLOCKS = [block for page in sorted(DOCS.rglob("*.md")) for block in BLOCK.findall(page.read_text())]
MANUAL = [block for block in BLOCKS if ":9180" in block]
"""The proxies for the operations port. tests/cli/test_going_to_production.py runs the one for an API."""
BARE = "location / { proxy_pass http://127.0.0.1:9180; proxy_http_version 1.1; }"
PATHS = (
    "/console",
    "/console/entity?id=port-note/a",
    "/console/../entities/port-note/a",
    "/console/static/../entity?id=port-note/a",
    "/console/static/%2e%2e/%2e%2e/entities/port-note/a",
    "/health/../entities/port-note/a",
    "/entities/port-note",
    "/entities/port-note/a",
    "/cluster/members",
)
DISGUISES = (
    {},
    {"Host": "localhost"},
    {"Host": "localhost:9180", "X-Forwarded-For": "127.0.0.1"},
    {"Host": "127.0.0.1:9180", "X-Forwarded-For": "", "Connection": "X-Forwarded-For"},
)


async def assert_closed(address):
    for path in PATHS:
        for headers in DISGUISES:
            for version in (aiohttp.HttpVersion10, aiohttp.HttpVersion11):
                answer = await ask(address, path, headers, version=version)
                assert answer.status in (303, 401, 403, 404), (path, headers)
                assert PRIVATE not in answer.text


def test_the_manual_publishes_only_the_console():
    assert [block.split()[1] for block in MANUAL] == ["/console"]


@pytest.mark.verifies("P13")
@pytest.mark.parametrize("outer", ["", "proxy_http_version 1.1;"])
async def test_the_manuals_proxy_shows_data_only_with_the_token(tmp_path, outer):
    async with node(tmp_path) as it, nginx(tmp_path, MANUAL[0], it.address, outer) as proxy:
        await it.system.get(Note, "a").write(PRIVATE)
        await assert_closed(proxy)
        # A browser on an unusual port, behind a password prompt of the proxy.
        browser = {"Host": "ops.test:8443", "Origin": "https://ops.test:8443", "Authorization": "Basic YTpi"}
        page = "/console/entity?id=port-note/a"
        assert (await ask(proxy, (await ask(proxy, page, browser)).headers["Location"], browser)).status == 200
        form = {"name": "ann", "token": it.token, "next": page}
        signed_in = await ask(proxy, "/console/sign-in", browser, "POST", data=form)
        assert (signed_in.headers["Location"], "Secure" in signed_in.headers["Set-Cookie"]) == (page, True)
        cookie = {"Cookie": signed_in.headers["Set-Cookie"].partition(";")[0]}
        assert PRIVATE in (await ask(proxy, page, browser | cookie)).text
        assert (await ask(proxy, "/metrics", it.bearer)).status == 404


async def test_odd_ids_pass_through_the_proxy(tmp_path):
    async with node(tmp_path) as it, nginx(tmp_path, BARE, it.address) as proxy:
        for id in ("/a//b", "%", "%2F", "a\x1c|b", "a,b c\n"):
            await it.system.get(Note, id).write(id)
            answer = await ask(proxy, f"/entities/port-note/{quote(id, '')}", it.bearer)
            assert [event["state"] for event in answer.json["events"]] == [{"text": id}]


async def test_a_proxy_that_adds_no_header_shows_nothing(tmp_path):
    async with node(tmp_path) as it, nginx(tmp_path, BARE, it.address) as proxy:
        await it.system.get(Note, "a").write(PRIVATE)
        await assert_closed(proxy)
        assert PRIVATE in (await ask(proxy, "/entities/port-note/a", it.bearer)).text
