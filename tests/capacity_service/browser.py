"""Opens the service's page in Chromium, and stands in for its network."""

from playwright.async_api import expect

from tests.node.console.kit import PATIENCE_S

LAPTOP = {"width": 1280, "height": 800}
PHONE = {"width": 390, "height": 720}
NARROW = {"width": 320, "height": 568}
TOKEN = "the-visitors-token"
# Messages stay, however slow the machine is. ``window.tamper`` stands for the network: it gets each request's URL, and
# a function that sends the request.
INSTRUMENTS = """
const [setTimer, send] = [setTimeout, fetch];
window.setTimeout = (call, ms, ...rest) => ms < 10_000 && setTimer(call, ms, ...rest);
window.fetch = (url, init) =>
    window.tamper?.(new URL(url, location).href, () => send(url, init), init) ?? send(url, init);
"""
DISCONNECT = "() => { window.tamper = () => Promise.reject(new TypeError()); }"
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
    """Press Enter on a button. Unlike a click, that does not wait for the button to be enabled."""
    button = page.get_by_role("button", name=name, exact=True)
    await expect(button).to_be_enabled()
    await button.press("Enter")


async def click(page, name):
    await page.get_by_role("button", name=name, exact=True).click()


async def close_panel(page):
    await click(page, "Close")
    await expect(page.locator("#panel")).to_be_hidden()


async def offer(page, pool_id, units=1, hold_s=""):
    """Open a pool in the panel, and fill in the sale."""
    if await page.locator("#panel").is_visible():
        await close_panel(page)
    await click(page, f"Choose {pool_id}")
    await page.get_by_label("Units", exact=True).fill(str(units))
    await page.get_by_label("Seconds to hold").fill(str(hold_s))


async def sell(page, pool_id, units=1, hold_s=""):
    """Reserve or hold units of a pool without slots, and return the reservation's row. The panel stays open."""
    await offer(page, pool_id, units, hold_s)
    await click(page, "Hold" if hold_s else "Reserve")
    await expect(page.locator("#reserved")).to_be_visible()
    reservation_id = await page.locator("#reservation .reference").inner_text()
    return page.locator("#held li, #open li").filter(has_text=reservation_id)


async def centre(locator):
    box = await locator.bounding_box()
    return box["x"] + box["width"] / 2, box["y"] + box["height"] / 2


async def reserved(service, *pool_ids):
    return [(await service.get(f"/rpc/pools/{id}")).body["reserved"] for id in pool_ids]
