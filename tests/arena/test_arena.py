"""The arena, started by its one command, through a rolling restart."""

import asyncio
import os
import sys
from contextlib import asynccontextmanager

import aiohttp
import pytest

from tests.node.console.kit import LAYOUT_FAULTS, PATIENCE_S, PROJECT, chromium
from tests.processes.ports import free_port
from tests.support.waiting import until

pytestmark = pytest.mark.slow


async def answers(origin):
    try:
        async with aiohttp.ClientSession() as http, http.get(origin) as response:
            return response.ok
    except aiohttp.ClientError:
        return False


@asynccontextmanager
async def arena(directory):
    """Yield the launcher's process and the nodes' origins."""
    ports = [str(free_port()), str(free_port())]
    origins = [f"http://127.0.0.1:{port}" for port in ports]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("ACTORKIT_")}
    environment |= {"PYTHONPATH": str(PROJECT), "ACTORKIT_OPERATIONS": "127.0.0.1:0"}
    log = directory / "arena.log"
    with log.open("w") as output:
        launcher = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "examples.arena", *ports),
            cwd=directory,
            env=environment,
            stdin=asyncio.subprocess.PIPE,
            stdout=output,
            stderr=output,
        )
    try:
        for origin in origins:
            await until(lambda origin=origin: answers(origin))
        yield launcher, origins
    finally:
        launcher.stdin.close()
        await launcher.wait()
    assert "Traceback" not in log.read_text()


async def test_players_on_two_nodes_see_each_other_and_bad_requests_are_refused(tmp_path):
    async with arena(tmp_path) as (_, (one, two)), aiohttp.ClientSession() as http:
        with pytest.raises(aiohttp.WSServerHandshakeError, match="403"):
            await http.ws_connect(f"{one}/play/eve", origin="http://elsewhere.example")
        async with http.ws_connect(f"{one}/play/ann", origin=one) as ann:
            assert (await ann.receive_json())["is_first"]
            async with http.ws_connect(f"{two}/play/cy", origin=two) as cy:
                await cy.receive_json()
            assert cy.close_code == 1000
            async with http.ws_connect(f"{two}/play/bob", origin=two) as bob:
                assert "bob" in (await bob.receive_json())["value"]["players"]
                await bob.send_json([25, 25])
                while not (await ann.receive_json())["value"]["players"].get("bob", {}).get("score"):
                    pass
                await bob.send_json([25, 101])
                async for _ in bob:
                    pass
                assert bob.close_code == 1008
            while (await ann.receive_json())["value"]["players"].get("bob", "unchanged") is not None:
                pass


@pytest.mark.heavy
@pytest.mark.timeout(300)
async def test_the_socket_on_the_remaining_node_stays_open_through_a_rolling_restart(tmp_path):
    from playwright.async_api import expect  # noqa: PLC0415

    faults = []

    async def join(origin, name):
        page = await browser.new_page()
        page.set_default_timeout(PATIENCE_S * 1000)
        page.on("pageerror", lambda error: faults.append(str(error)))
        await page.goto(f"{origin}/?name={name}")
        await expect(page.locator("#status")).to_have_text("Connected.")
        return page

    async def collect_the_coin(page, name, score):
        coin = await page.locator("#coin").bounding_box()
        await page.mouse.click(coin["x"] + coin["width"] / 2, coin["y"] + coin["height"] / 2)
        await until(lambda: has_more(page, name, score))

    async def score_of(page, name):
        return int((await page.locator(".player", has_text=name).text_content()).rpartition(" ")[2])

    async def has_more(page, name, score):
        return await score_of(page, name) > score

    async with chromium() as browser, arena(tmp_path) as (launcher, origins):
        pages = {name: await join(origin, name) for origin, name in zip(origins, ("ann", "bob"), strict=True)}
        await collect_the_coin(pages["ann"], "ann", 0)
        for leaver, stayer in ("ann", "bob"), ("bob", "ann"):
            await pages[stayer].evaluate("window.before = socket")
            launcher.stdin.write(b"\n")
            await expect(pages[leaver].locator("#status")).to_have_text("Connecting…")
            await expect(pages[stayer].locator(".player")).to_have_count(1)
            await expect(pages[leaver].locator("#status")).to_have_text("Connected.")
            await expect(pages[stayer].locator(".player")).to_have_count(2)
            score = await score_of(pages[stayer], stayer)
            await collect_the_coin(pages[stayer], stayer, score)
            await until(lambda: has_more(pages[leaver], stayer, score))  # noqa: B023 - awaited at once
            assert await pages[stayer].evaluate("socket === window.before && socket.readyState === WebSocket.OPEN")
        assert await score_of(pages["bob"], "ann") >= 2
        assert await pages["ann"].evaluate(LAYOUT_FAULTS) == []
        await pages["ann"].screenshot(path=tmp_path / "arena.png")
    assert faults == []
