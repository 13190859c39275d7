"""What the console's tests share: waiting, the bank's sample data, and a browser."""

import asyncio
import os
import re
import sys
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace

lazy from playwright.async_api import async_playwright, expect

import actorkit
from tests.node.console.bank import HOSTILE, ConAccount, con_buggy, con_divide, con_order, con_queue, con_refused
from tests.support.programs import required
from tests.support.waiting import until

PROJECT = Path(__file__).parents[3]
PATIENCE_S = 60
LAPTOP, PHONE = {"width": 1366, "height": 860}, {"width": 390, "height": 800}
LAYOUT_FAULTS = """() => {
  const faults = [];
  if (window.pwned || document.querySelector("img[src=x]")) faults.push("hostile text became markup");
  if (document.documentElement.scrollWidth > innerWidth) faults.push("the page scrolls sideways");
  if (document.querySelectorAll("h1").length !== 1) faults.push("there is not exactly one h1");
  const ids = [...document.querySelectorAll("[id]")].map((each) => each.id);
  if (new Set(ids).size < ids.length) faults.push("an id is used twice");
  for (const each of document.querySelectorAll("a, button, input:not([type=hidden]), select, textarea"))
    if (!(each.ariaLabel || each.labels?.length || each.textContent.trim())) faults.push(`no name: ${each.outerHTML}`);

  const pen = new OffscreenCanvas(1, 1).getContext("2d", { willReadFrequently: true });
  const luminance = (layers) => {
    for (const colour of ["white", ...layers]) { pen.fillStyle = colour; pen.fillRect(0, 0, 1, 1); }
    const [r, g, b] = [...pen.getImageData(0, 0, 1, 1).data].map((value) => value / 255)
      .map((value) => (value <= 0.04045 ? value / 12.92 : ((value + 0.055) / 1.055) ** 2.4));
    return 0.2126 * r + 0.7152 * g + 0.0722 * b + 0.05;
  };
  for (const each of document.querySelectorAll("body :not(title, option)")) {
    const hasText = [...each.childNodes].some((node) => node.nodeType === Node.TEXT_NODE && node.data.trim());
    if (!hasText || !each.checkVisibility()) continue;
    const layers = [];
    for (let at = each; at; at = at.parentElement) layers.unshift(getComputedStyle(at).backgroundColor);
    const ratio = luminance(layers) / luminance([...layers, getComputedStyle(each).color]);
    if (Math.max(ratio, 1 / ratio) < 4.5) faults.push(`low contrast: ${each.outerHTML.slice(0, 80)}`);
  }
  return faults;
}"""


async def reaches(run, phase):
    async def is_there():
        return (await run.status()).phase == phase

    await until(is_there)


async def fill(system, fix):
    """Stores something for every page. The held runs can go on once the file ``fix`` exists."""
    ann, hostile = system.get(ConAccount, "ann"), system.get(ConAccount, HOSTILE)
    with actorkit.context(user="clerk-7", request="req-1"):
        await ann.deposit(100, "salary")
        await ann.deposit(50, "gift")
        await ann.pay("bob", 30)
    await ann.plan_fee("monthly fee")
    with actorkit.context(user=HOSTILE, request=HOSTILE):
        await hostile.deposit(13, HOSTILE)
        await hostile.plan_fee(HOSTILE)
        await hostile.charge("poor", 5, HOSTILE)
    await system.get(ConAccount, "shop").deposit(1000)
    started = [
        (con_order, "o-1", ("shop", 10, 1), "waiting"),
        (con_order, "o-2", ("shop", 10), "waiting"),
        (con_order, HOSTILE, ("shop", 10), "waiting"),
        (con_refused, "r-1", ("shop",), "refused"),
        (con_divide, "d-1", (str(fix),), "held"),
        *((con_buggy, id, (str(fix), HOSTILE), "held") for id in ("b-1", "b-2", HOSTILE)),
        *((con_queue, id, (HOSTILE,), "waiting") for id in ("q-1", "q-2")),
    ]
    for flow, id, arguments, _ in started:
        await system.get(flow, id).start(*arguments)
    for flow, id, _, phase in started:
        await reaches(system.get(flow, id), phase)
    for id in ("o-1", "o-2", HOSTILE):
        run = system.get(con_order, id)

        async def waits_for_approval(run=run):
            return (await run.status()).waits

        await until(waits_for_approval)
    await until(lambda: system.store.read_rejected(after=0, limit=1))


@asynccontextmanager
async def chromium(program="chromium-headless-shell", **options):
    """A Chromium on the PATH. The headless shell starts in less than half the time, but has no back/forward cache."""
    expect.set_options(timeout=PATIENCE_S * 1000)
    async with async_playwright() as playwright:
        browser = await playwright.chromium.launch(
            executable_path=required(program), args=["--disable-background-networking"], **options
        )
        try:
            yield browser
        finally:
            await browser.close()


async def open_page(browser, **options):
    """Returns a page, and the list that collects its script errors, policy violations and foreign requests."""
    context = await browser.new_context(**{"viewport": LAPTOP, **options})
    context.set_default_timeout(PATIENCE_S * 1000)
    page, faults = await context.new_page(), []
    page.on("pageerror", lambda error: faults.append(str(error)))
    page.on("console", lambda line: "Content Security Policy" in line.text and faults.append(line.text))
    page.on("request", lambda request: "/console" not in request.url and faults.append(request.url))
    return page, faults


@asynccontextmanager
async def process(log, *arguments):
    """Starts Python, and yields the process with the origin of the console that it prints."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("ACTORKIT_")}
    environment["ACTORKIT_OPERATIONS"] = "127.0.0.1:0"
    with log.open("w") as errors:
        started = await asyncio.create_subprocess_exec(
            sys.executable, *arguments, cwd=PROJECT, env=environment, stdout=asyncio.subprocess.PIPE, stderr=errors
        )
    try:
        found = re.search(r"http://[\d.:]+", (await started.stdout.readline()).decode())
        assert found, log.read_text()
        yield SimpleNamespace(process=started, origin=found[0], log=log)
    finally:
        if started.returncode is None:
            started.kill()
        await started.wait()


def screenshots(default):
    """The directory for screenshots: ``CONSOLE_SCREENSHOTS`` if that is set."""
    directory = Path(os.environ.get("CONSOLE_SCREENSHOTS") or default)
    directory.mkdir(parents=True, exist_ok=True)
    return directory
