"""Steps that keep failing or are running, in the console and on the command line."""

import asyncio
import json

import pytest

from actorkit import ActorSystem, Retry, Run, step, workflow
from actorkit._node.console.rendering import url
from actorkit.workflow.runner import step_dispatcher
from actorkit.workflow.storage import failing
from tests.cli.kit import command
from tests.node.console.bank import HOSTILE
from tests.node.console.kit import LAYOUT_FAULTS, PHONE, chromium, open_page, reaches, screenshots
from tests.node.console.visitor import Visitor, bearer, links
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


@step(retry=Retry(first_s=3_600))
async def con_bill(fails: bool) -> None:
    if fails:
        raise OSError(f"the bank is down {HOSTILE}")
    await asyncio.Event().wait()


@workflow
async def con_billing(run: Run, fails: bool) -> None:
    await con_bill(fails)


@pytest.fixture
async def system(tmp_path, monkeypatch):
    """Two runs fail at a step, and one is healthy at the same step."""
    for module in failing, step_dispatcher:
        monkeypatch.setattr(module, "FAILING_MIN_US", 0)
    async with ActorSystem(f"sqlite:///{tmp_path}/journal.db", shards=2, operations="127.0.0.1:0") as system:
        await system.get(con_billing, "healthy").start(False)
        for id in "ab":
            await system.get(con_billing, id).start(True)
            await reaches(system.get(con_billing, id), "waiting")
        yield system
        await system.get(con_billing, "healthy").terminate()  # A stopping node would wait for its step.


async def test_the_overview_leads_to_the_runs_whose_step_keeps_failing(system):
    visitor = Visitor(system)
    overview = await visitor.get(url())
    assert "con_bill keeps failing in 2 con_billing runs" in overview.text
    assert "OSError: the bank is down" in overview.text
    assert "<img src=x" not in overview.html
    (link,) = [each for each in links(overview) if "failing" in each]
    listed = [each for each in links(await visitor.get(link)) if "/run?" in each]
    assert listed == [url("/run", id=f"con_billing/{id}") for id in "ba"]


async def test_the_command_line_selects_them(system, tmp_path):
    result = await command("runs", "--journal", f"sqlite:///{tmp_path}/journal.db", "--failing", "--json")
    runs = json.loads(result.stdout)
    assert [(run["id"], run["attributes"]) for run in runs] == [("b", {}), ("a", {})]
    assert "the bank is down" in runs[0]["why"]


async def test_a_step_that_runs_on_a_node_has_a_bar(system):
    async def has_bar():
        page = await Visitor(system).get(url("/run", id="con_billing/healthy"))
        return "con_bill running" in page.text and 'x2="100.0%"' in page.html

    await until(has_bar)


@pytest.mark.slow
@pytest.mark.heavy
async def test_a_laptop_shows_runs_without_scrolling(system, tmp_path):
    pages = {
        "failing-overview": url(),
        "failing-run": url("/run", id="con_billing/healthy"),
        "failing-runs": url("/runs"),
    }
    async with chromium() as browser:
        page, faults = await open_page(
            browser, extra_http_headers=bearer(system), viewport={"width": 1366, "height": 850}
        )
        for name, path in pages.items():
            await page.goto(system.console_url.removesuffix(url()) + path)
            await page.screenshot(path=screenshots(tmp_path) / f"{name}.png")
            faults += await page.evaluate(LAYOUT_FAULTS)
        first = await page.get_by_role("link", name="con_billing/b").bounding_box()
        assert first["y"] < 850 / 2
        await page.get_by_text("Counts by workflow and step").click()
        assert await page.get_by_role("link", name="2 waiting con_billing runs").is_visible()
        await page.screenshot(path=screenshots(tmp_path) / "failing-counts.png")
        await page.set_viewport_size(PHONE)
        assert faults + await page.evaluate(LAYOUT_FAULTS) == []
