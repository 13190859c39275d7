"""The guides' JavaScript in Chromium, behind nginx."""

import asyncio
import re
import socket
from contextlib import asynccontextmanager

import pytest
from aiohttp import web

from actorkit import ActorSystem, ShardedActor, query
from actorkit.http import Allow, Api, ApiSettings
from tests.docs.pages import text_of
from tests.node.console.kit import chromium
from tests.support.crowds import Order, Placed
from tests.support.nginx import nginx
from tests.support.tuning import tuned
from tests.support.waiting import until

pytestmark = pytest.mark.slow

ACTOR = re.findall(r"(?s)```js\n(.*?)```", text_of("how-to/follow-an-actor.md"))[0]
EVENTS, WITH_TOKEN = re.findall(r"(?s)```js\n(.*?)```", text_of("how-to/follow-events.md"))
LISTEN = EVENTS.partition("\n\n")[0]
PAGES = {
    "topic": f"{LISTEN}\n{ACTOR}",
    "token": WITH_TOKEN + 'follow("/rpc/topic/news/messages?user=ann", () => "", () => null);',
    "events": LISTEN
    + """
    const seen = [];
    const stop = listen("/rpc/order/1/events", { message: (event) => seen.push(JSON.parse(event.data).version) });
    """,
    "about": "",
}
PROXY = "location / { proxy_pass http://127.0.0.1:9180; proxy_http_version 1.1; proxy_set_header Host $http_host; }"
SHOWN = 'const shown = []; addEventListener("pageshow", (event) => shown.push(event.persisted));'
present = []


class Topic(ShardedActor):
    @query
    def messages(self, user: str) -> str:
        present.append(user)
        return "Welcome."

    @messages.left
    def leave(self, user: str) -> None:
        present.clear()


@asynccontextmanager
async def serving(system, port, **settings):
    async def page(request):
        script = SHOWN + PAGES.get(request.match_info["name"], "")
        return web.Response(text=f"<script>{script}</script>", content_type="text/html")

    events = {Topic: [Topic.messages], Order: [Placed]}
    api = Api(system, events=events, authorize=lambda call: Allow(), settings=tuned(ApiSettings, **settings))
    app = web.Application()
    app.router.add_get("/{name}", page)
    app.add_subapp("/rpc", api.aiohttp())
    runner = web.AppRunner(app)
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", port).start()
        yield
    finally:
        await runner.cleanup()


@pytest.fixture
async def site(tmp_path):
    """A system, the port that nginx passes requests to, and a page whose URLs start at nginx."""
    present.clear()
    with socket.socket() as reserved:
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind(("127.0.0.1", 0))
        port = reserved.getsockname()[1]
        async with (
            ActorSystem(shards=4) as system,
            nginx(tmp_path, PROXY, f"127.0.0.1:{port}") as proxy,
            chromium("chromium", ignore_default_args=["--disable-back-forward-cache"]) as browser,
        ):
            yield system, port, await browser.new_page(base_url=f"http://{proxy}")


async def test_a_page_gets_each_event_once_across_a_502_and_a_429(site):
    """https://github.com/Yaffle/EventSource/issues/88, https://github.com/EventSource/eventsource/issues/57"""
    system, port, page = site
    statuses = []
    page.on("response", lambda response: "/rpc/" in response.url and statuses.append(response.status))
    await page.add_init_script("Math.random = () => 0")
    order = system.get(Order, "1")
    await order.place("ann")
    async with serving(system, port):
        await page.goto("/events")
        await page.wait_for_function("seen.length === 1")
    await order.place("ann")
    await until(lambda: 502 in statuses)
    async with serving(system, port, streams_max=1):
        _, other = await asyncio.open_connection("127.0.0.1", port)
        other.write(b"GET /rpc/order/2/events HTTP/1.1\r\nHost: shop\r\n\r\n")
        await until(lambda: 429 in statuses)
        other.close()
        await order.place("ann")
        await page.wait_for_function("seen.length >= 3")
        assert await page.evaluate("seen") == [1, 2, 3]
        assert statuses.count(200) == 2


@pytest.mark.parametrize("name", ["topic", pytest.param("token", marks=pytest.mark.heavy)])
async def test_a_user_leaves_with_the_page_and_is_back_with_it(site, name):
    """https://github.com/bartblast/hologram/issues/1036"""
    system, port, page = site
    async with serving(system, port):
        await page.goto(f"/{name}")
        await until(lambda: present == ["ann"])
        await page.goto("/about")
        await until(lambda: not present, within_s=30)  # Chromium itself would close the stream after 60 s.
        await page.evaluate("history.back()")
        await until(lambda: present == ["ann"])
        session = await page.context.new_cdp_session(page)
        shown = await session.send("Runtime.evaluate", {"expression": "String(shown)"})
        assert shown["result"]["value"] == "false,true", "the page has come from the back/forward cache"
