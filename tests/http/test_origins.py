"""Pages of other origins, and the security schemes of the document."""

import re
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from actorkit import ActorSystem
from actorkit.cli.api_server import ApiServer
from actorkit.errors import ConfigurationError
from actorkit.http import Allow, ApiSettings
from tests.http.servers import on_both, stream
from tests.http.shop import Cart, Put, shop_api
from tests.support.tuning import tuned

SHOP = "https://shop.example"
ALLOWED = "Access-Control-Allow-Origin"
PREFLIGHT = {"Access-Control-Request-Method": "POST", "Access-Control-Request-Headers": "content-type,x-user"}
MANUAL = Path(__file__).parents[2] / "docs" / "how-to" / "follow-events.md"


@on_both
async def test_a_listed_origin_can_read_answers_streams_and_errors(serve):
    http = await serve(origins=["https://Shop.example:443/"])
    http.headers["Origin"] = SHOP
    put = await http.post("/cart/1/put", json={"item": "fig"})
    assert put.headers[ALLOWED] == SHOP
    assert put.headers["Vary"] == "Origin"
    assert "X-Consistency-Token" in put.headers["Access-Control-Expose-Headers"]
    async with stream(http, "/cart/rows") as (response, _):
        assert response.headers[ALLOWED] == SHOP
    del http.headers["X-User"]
    assert (await http.get("/cart/rows")).headers[ALLOWED] == SHOP
    for path in ("/cart/1/put", "/no/route"):
        preflight = await http.options(path, headers=PREFLIGHT)
        assert preflight.status_code == 200
        assert preflight.headers["Access-Control-Allow-Headers"] == "content-type,x-user"


async def test_other_origins_are_closed(serve, http):
    assert ALLOWED not in (await http.options("/cart/1/put", headers=PREFLIGHT | {"Origin": SHOP})).headers
    http = await serve(origins=[SHOP])
    for origin in ("null", "*", "http://shop.example", SHOP + ":8443", SHOP + ".test"):
        assert ALLOWED not in (await http.options("/cart/1/put", headers=PREFLIGHT | {"Origin": origin})).headers
        assert ALLOWED not in (await http.get("/cart/rows", headers={"Origin": origin})).headers


async def test_only_a_foreign_page_needs_a_content_type_for_an_empty_body(serve):
    http = await serve(origins=[SHOP, "*"])
    for headers in ({}, {"Origin": SHOP}, {"Origin": "https://api.example", "Sec-Fetch-Site": "same-origin"}):
        assert (await http.post("/cart/1/put_one", headers=headers)).status_code == 200
        assert (await http.post("/cart/1/put_one", headers=headers, content=b"{}")).status_code == 415
    for headers in ({"Origin": "https://other.example"}, {"Origin": "null"}, {"Sec-Fetch-Site": "cross-site"}):
        assert (await http.post("/cart/1/put_one", headers=headers)).status_code == 415


async def test_an_empty_post_cannot_use_a_browsers_credentials_behind_a_proxy_that_drops_the_origin(http):
    cookie = {"Cookie": "session=1"}
    for headers in (cookie, {"Authorization": "Basic YTpi"}, {"Authorization": "Negotiate YQ=="}):
        assert (await http.post("/cart/1/put_one", headers=headers)).status_code == 415
    for headers in ({"Authorization": "Bearer t"}, {"Sec-Fetch-Site": "same-origin"}):
        assert (await http.post("/cart/1/put_one", headers=cookie | headers)).status_code == 200


async def test_a_star_allows_no_cookies(serve):
    http = await serve(origins=["*"])
    preflight = await http.options("/cart/1/put", headers=PREFLIGHT | {"Origin": SHOP})
    assert preflight.headers[ALLOWED] == "*"
    assert "Access-Control-Allow-Credentials" not in preflight.headers


@pytest.mark.parametrize("origins", [SHOP, ["null"], [None], ["localhost:80"], [SHOP + "/app"], ["https://*.example"]])
def test_a_malformed_origin_is_refused(origins):
    with pytest.raises(ConfigurationError, match="origins"):
        shop_api(ActorSystem(), origins=origins)


def test_the_document_has_the_security_schemes():
    schemes = {
        "token": {"type": "http", "scheme": "bearer"},
        "session": {"type": "apiKey", "in": "cookie", "name": "s"},
    }
    document = shop_api(ActorSystem(), security=schemes).openapi()
    assert document["components"]["securitySchemes"] == schemes
    assert document["security"] == [{"token": []}, {"session": []}]
    for malformed in (schemes["token"], {"token": {"type": "http"}}, {"a token": schemes["token"]}):
        with pytest.raises(ConfigurationError, match="security"):
            shop_api(ActorSystem(), security=malformed)


PUT = """async (cart) => {
  const headers = { Authorization: "Bearer ann", "Content-Type": "application/json" };
  const request = fetch(cart + "/put", { method: "POST", headers, body: '{"item": "fig"}' });
  return request.then((response) => response.headers.has("X-Consistency-Token"), () => "blocked");
}"""
WITHOUT_PREFLIGHT = """async (cart) => {
  document.cookie = "user=ann";
  await fetch(cart + "/put_one", { method: "POST", mode: "no-cors", credentials: "include" }).catch(() => null);
}"""
FOLLOW = """(cart) => {
  Object.assign(window, { byCookie: [], byToken: [], opened: 0, tokens: 0 });
  const source = new EventSource(cart + "/events", { withCredentials: true });
  source.onopen = () => opened++;
  source.onmessage = (event) => byCookie.push(event.lastEventId.split("@")[0]);
  follow(cart + "/events", () => ++tokens && "ann", (message) => byToken.push(message.version));
}"""


@pytest.mark.slow
async def test_a_browser_writes_and_follows_from_another_origin(system):
    from tests.node.console.kit import chromium  # noqa: PLC0415

    recipe = re.search(r"```js\n(async function follow.*?)```", MANUAL.read_text(), re.DOTALL)[1]

    async def home(request):
        return web.Response(text=f"<script>{recipe}</script>", content_type="text/html")

    def authorize(call):
        is_ann = call.headers.get("Authorization") == "Bearer ann" or call.headers.get("Cookie") == "user=ann"
        return is_ann and Allow("ann")

    async with RawTestServer(home) as listed, RawTestServer(home) as unlisted, chromium() as browser:
        origin = str(listed.make_url("/"))
        settings = tuned(ApiSettings, stream_lifetime_s=0.2, heartbeat_s=0.05)
        api = shop_api(system, authorize, events={Cart: [Put]}, origins=[origin], settings=settings)
        server = ApiServer(api, system)
        server.bind("127.0.0.1:0")
        cart = f"http://{server.address}/cart/1"
        await server.start()
        server.listen()
        try:
            page = await browser.new_page()
            await page.goto(str(unlisted.make_url("/")))
            assert await page.evaluate(PUT, cart) == "blocked"
            await page.evaluate(WITHOUT_PREFLIGHT, cart)
            await page.goto(origin)
            assert await page.evaluate(PUT, cart) is True
            await page.evaluate(FOLLOW, cart)
            await page.wait_for_function("opened > 2 && tokens > 2")
            await page.evaluate(PUT, cart)
            await page.wait_for_function("byCookie.length > 1 && byToken.length > 1")
            assert await page.evaluate("byCookie") == ["1", "2"]
            assert await page.evaluate("byToken") == [1, 2]
        finally:
            await server.stop()
    assert await system.get(Cart, "1").read() == {"fig": 2}
