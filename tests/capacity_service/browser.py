"""Opens the service's page in Chromium, and stands in for its network."""

from tests.node.console.kit import PATIENCE_S

LAPTOP = {"width": 1280, "height": 800}
PHONE = {"width": 390, "height": 720}
TOKEN = "the-visitors-token"
# Messages stay, however slow the machine is. ``window.tamper`` stands for the network: it gets each request's URL, and
# a function that sends the request. The page's clock for clicks stands still, and a test adds to ``window.clockMs``.
INSTRUMENTS = """
const [setTimer, send] = [setTimeout, fetch];
window.setTimeout = (call, ms, ...rest) => ms < 10_000 && setTimer(call, ms, ...rest);
window.clockMs = 0;
performance.now = () => clockMs;
window.fetch = (url, init) =>
    window.tamper?.(new URL(url, location).href, () => send(url, init), init) ?? send(url, init);
"""
LOSE_REPLIES = """start => { window.tamper = (url, send) => {
    if (url.startsWith(start)) return send().then(() => Promise.reject(new TypeError()));
}}"""


async def open_page(browser, url, size=LAPTOP, **options):
    """Return a page, and the list that collects its script errors, policy violations and improper requests."""
    page = await browser.new_page(viewport=size, **options)
    page.set_default_timeout(PATIENCE_S * 1000)
    faults = []

    def check(request):
        if TOKEN in request.url or not request.url.startswith("http://127.0.0.1:"):
            faults.append(request.url)

    page.on("pageerror", lambda error: faults.append(str(error)))
    page.on("console", lambda line: "Content Security Policy" in line.text and faults.append(line.text))
    page.on("request", check)
    await page.add_init_script(INSTRUMENTS)
    await page.goto(url)
    return page, faults


async def press(page, name):
    await page.get_by_role("button", name=name).press("Enter")


async def click(page, name):
    """Click a button as a visitor does, who has seen it at its place."""
    button = page.get_by_role("button", name=name)
    await button.scroll_into_view_if_needed()
    await button.click(trial=True)
    await page.evaluate("window.clockMs += 1000")
    await button.click()


async def centre(locator):
    box = await locator.bounding_box()
    return box["x"] + box["width"] / 2, box["y"] + box["height"] / 2


async def reserved(service, *pool_ids):
    return [(await service.get(f"/rpc/pools/{id}")).body["reserved"] for id in pool_ids]
