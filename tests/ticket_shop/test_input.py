"""Large and odd input to the ticket shop."""

import asyncio
import os
import re
import shutil
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from examples.ticket_shop.domain import HALL
from tests.ticket_shop.shops import shop_here

pytestmark = pytest.mark.thorough

CHROMIUM = shutil.which("chromium-headless-shell")
JSON = {"content-type": "application/json"}


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


async def test_a_body_that_is_too_large_or_not_strict_json_is_refused() -> None:
    async with shop_here() as shop:
        for size in (100_000, 1_100_000):
            large = await shop.client.post("/seats/A1/hold", json={"customer": "x" * size})
            assert (large.status_code, "16384 bytes" in large.json()["detail"]) == (413, True)
        for customer in ('"\\ud800"', "NaN", "[" * 10_000):
            body = f'{{"basket": {{"customer": {customer}, "seats": ["A1"]}}, "card": "visa"}}'
            assert (await shop.client.put("/orders/o-1", content=body, headers=JSON)).status_code == 400
        assert await shop.taken() == {}
        marked = '{"customer": "Zoë"}'.encode("utf-8-sig")
        assert (await shop.client.post("/seats/A1/hold", content=marked, headers=JSON)).status_code == 200
        assert (await shop.client.get("/seats")).json()["A1"]["customer"] == "Zoë"


CLICK_CANCEL = """<script>
  const clicking = setInterval(() => [...document.querySelectorAll("button")].forEach(each => {
    if (each.textContent === "Cancel") { clearInterval(clicking); each.click(); }
  }), 100);
</script>"""


@pytest.mark.slow
@pytest.mark.skipif(CHROMIUM is None, reason="chromium-headless-shell is not on the PATH")
@pytest.mark.timeout(300)
async def test_the_page_cancels_an_order_whose_id_has_characters_of_urls(tmp_path: Path) -> None:
    async with shop_here() as shop:

        async def forward(request: web.Request) -> web.Response:
            answer = await shop.client.request(request.method, request.raw_path)
            text = answer.text + (CLICK_CANCEL if request.path == "/" else "")
            return web.Response(
                text=text, status=answer.status_code, content_type=answer.headers["content-type"].partition(";")[0]
            )

        await shop.order("no%2317%3F%25", *HALL[:5])
        await shop.order_when("no#17?%", lambda order: order["to_approve"])
        app = web.Application()
        app.router.add_route("*", "/{path:.*}", forward)
        options = ["--headless", "--disable-gpu", "--disable-background-networking", f"--user-data-dir={tmp_path}/user"]
        options += ["--virtual-time-budget=3000", "--dump-dom", *["--no-sandbox"] * (os.geteuid() == 0)]
        async with TestServer(app) as server:
            browser = await asyncio.create_subprocess_exec(
                CHROMIUM, *options, str(server.make_url("/")), stdout=asyncio.subprocess.PIPE
            )
            page, _ = await browser.communicate()
        assert re.search(r'<p id="problem"[^>]*>(.*?)</p>', page.decode())[1] == ""
        assert (await shop.ended("no#17?%")).startswith("refused")
