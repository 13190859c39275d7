"""The chat in a browser, on two nodes of which one is killed."""

import asyncio
import os
import signal
import sys
from contextlib import asynccontextmanager
from urllib.parse import urlencode

import aiohttp
import pytest

from tests.node.console.kit import LAYOUT_FAULTS, PATIENCE_S, PROJECT, chromium
from tests.processes.ports import free_port
from tests.support.waiting import until

pytestmark = pytest.mark.slow

MARKUP = "<img src=x onerror=window.pwned=1>"
ROOM = f'"/{MARKUP}'
BALANCER = """
  window.WebSocket = class extends WebSocket {
    constructor(url) { super(url.replace(location.port, window.port ?? location.port)); }
    set onmessage(handler) {
      super.onmessage = (event) => (window.loses && JSON.parse(event.data).type === "stored") || handler(event);
    }
  };"""
"""New sockets go to ``window.port``, if it is set. While ``window.loses``, the confirmations of messages are lost."""


@asynccontextmanager
async def node(directory, port, name, **variables):
    environment = {name: value for name, value in os.environ.items() if not name.startswith("ACTORKIT_")}
    environment |= {"PYTHONPATH": str(PROJECT), "PYTHONUNBUFFERED": "1", "PORT": str(port), **variables}
    log = directory / f"{name}.log"
    with log.open("w") as output:
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "examples.chat", cwd=directory, env=environment, stdout=output, stderr=output
        )
    try:
        await until(lambda: "Running on" in log.read_text() or process.returncode is not None)
        assert process.returncode is None, log.read_text()
        yield process
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


async def say(page, text):
    await page.get_by_label("Message").fill(text)
    await page.get_by_role("button", name="Send").click()


async def node_of(page):
    return await page.locator("#status", has_text="Connected").text_content()


async def bad_requests_are_refused(origin):
    async with aiohttp.ClientSession(origin) as http:
        for foreign in (None, "null", f"{origin}.example"):
            with pytest.raises(aiohttp.WSServerHandshakeError, match="403"):
                await http.ws_connect("/socket?room=r&name=eve", origin=foreign)
        for room, request in [("", {}), ("r", {"type": "post", "key": "k", "text": "x" * 2_001})]:
            async with http.ws_connect(f"/socket?room={room}&name=eve", origin=origin) as socket:
                if request:
                    await socket.send_json(request)
                async for _ in socket:
                    pass
                assert socket.close_code == 1008


@pytest.mark.heavy
async def test_messages_arrive_once_and_presence_follows_through_a_killed_node(tmp_path):
    from playwright.async_api import expect  # noqa: PLC0415

    # Each node has its own port, so that a page that reconnects stays on its node.
    ports = [free_port(), free_port()]
    origins = [f"http://127.0.0.1:{port}" for port in ports]
    faults = []

    async def join(name, room, origin=origins[0]):
        context = await browser.new_context()
        context.set_default_timeout(PATIENCE_S * 1000)
        page = await context.new_page()
        page.on("pageerror", lambda error: faults.append(str(error)))
        page.on("request", lambda request: request.url.startswith(f"{origin}/?") or faults.append(request.url))
        await page.add_init_script(BALANCER)
        await page.goto(f"{origin}/?{urlencode({'name': name, 'room': room})}")
        await node_of(page)
        return page

    async with chromium() as browser, node(tmp_path, ports[0], "first") as first:
        ann = await join(MARKUP, ROOM)
        await say(ann, MARKUP)
        cyd = await join("cyd", "quiet")
        await expect(cyd.locator("#rooms a")).to_have_text([ROOM])
        await say(cyd, "anyone?")
        await expect(cyd.locator("#rooms a")).to_have_text(["quiet", ROOM])
        await cyd.get_by_role("link", name=ROOM).click()
        await expect(ann.locator("#online")).to_have_text(f"{MARKUP}, cyd")

        async with node(tmp_path, ports[1], "second", ORIGINS=" ".join(origins)):
            bob = await join("bob", ROOM, origins[1])
            assert await node_of(bob) != await node_of(ann)
            await expect(bob.locator("#online")).to_have_text(f"{MARKUP}, bob, cyd")

            async def shows_typing():
                await ann.get_by_label("Message").fill("sto")
                return await bob.locator("#typing").text_content() == MARKUP

            await until(shows_typing)

            # One message is stored but not confirmed, and the next never reaches its room.
            await ann.evaluate("window.loses = true")
            await say(ann, "stored")
            await expect(bob.locator("#messages p")).to_have_text([f"{MARKUP}: {MARKUP}", f"{MARKUP}: stored"])
            first.send_signal(signal.SIGSTOP)
            await say(ann, "in flight")
            await expect(ann.locator("#pending p")).to_have_text(["Sending: stored", "Sending: in flight"])
            await cyd.close()  # Only the end of its node can remove this entry.
            await ann.evaluate(f"window.port = {ports[1]}; window.loses = false")
            first.kill()

            await expect(ann.locator("#pending p")).to_have_count(0)
            await say(bob, "welcome back")
            said = [f"{MARKUP}: {text}" for text in (MARKUP, "stored", "in flight")]
            assert await node_of(ann) == await node_of(bob)
            for page in (ann, bob):
                await expect(page.locator("#messages p")).to_have_text([*said, "bob: welcome back"])
                await expect(page.locator("#online")).to_have_text(f"{MARKUP}, bob")
                await expect(page.locator("#typing")).to_be_empty()
                await expect(page.locator("#rooms a")).to_have_text([ROOM, "quiet"])
                assert await page.evaluate(LAYOUT_FAULTS) == []
            await bad_requests_are_refused(origins[1])
    assert faults == []
    assert "Error handling request" not in (tmp_path / "second.log").read_text()


@pytest.mark.skipif(sys.platform != "linux", reason="platform: only Linux spreads connections over a shared port")
async def test_two_nodes_share_one_port_as_in_the_tutorial(tmp_path):
    port = free_port()
    origin = f"http://127.0.0.1:{port}"
    nodes = set()

    async def has_reached_both():
        async with aiohttp.ClientSession(origin) as http, http.ws_connect("/socket?room=r&name=n", origin=origin) as ws:
            async for frame in ws:
                if frame.type is aiohttp.WSMsgType.TEXT and "node" in frame.json():
                    nodes.add(frame.json()["node"])
                    break
        return len(nodes) == 2

    async with node(tmp_path, port, "first"), node(tmp_path, port, "second"):
        await until(has_reached_both)
