"""Overrides of a limit from the console, the command line, a client and a step in a thread."""

import asyncio
import json
from contextlib import asynccontextmanager
from urllib.parse import quote

import pytest

from actorkit import ActorSystem, Client, Limit, Rule, Run, step, workflow
from actorkit._node.console.rendering import url
from actorkit.limits.listing import read_limit
from tests.cli.kit import command
from tests.node.console.bank import HOSTILE, con_queue
from tests.node.console.kit import LAPTOP, LAYOUT_FAULTS, PHONE, chromium, open_page, reaches, screenshots
from tests.node.console.visitor import Visitor
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


api = Limit("con-api", total=Rule(at_once=3))
PAGE = url("/limit", name=api.name)


@step
def con_sees_429() -> None:
    asyncio.run(api.override(per_second=1, key=HOSTILE, for_s=3600, reason=HOSTILE))


@workflow
async def con_calls_api(run: Run) -> None:
    async with api(run):
        await con_sees_429()


@asynccontextmanager
async def slowed(directory):
    journal = f"sqlite:///{directory}/journal.db"
    async with ActorSystem(journal, shards=2, operations="127.0.0.1:0") as system:
        await system.get(con_calls_api, "c-1")()
        yield system, journal


async def test_the_console_sets_shows_and_resets_overrides(tmp_path):
    async with slowed(tmp_path) as (system, _):
        visitor, form = Visitor(system), {"limit": api.name, "scope": "total", "at_once": "0"}
        assert (await Visitor(system, is_stranger=True).post("/limit/override", form)).status == 303
        await visitor.sign_in(PAGE)
        for wrong in {"at_once": ""}, {"per_second": "x"}, {"per_second": "nan"}, {"key": "a"}, {"scope": "key"}:
            assert (await visitor.post("/limit/override", form | wrong)).status == 400
        assert "such as 1.5" in (await visitor.post("/limit/override", form | {"per_second": "1,5"})).text
        assert (await visitor.post("/limit/override", form | {"limit": "other"})).status == 404
        assert (await visitor.post("/limit/override", form)).status == 303
        for path in PAGE, url("/limits"):
            assert "0 at once overridden declared: 3 at once" in (await visitor.get(path)).text
        assert "by con_calls_api/c-1" in (await visitor.get(PAGE)).text
        await system.get(con_calls_api, "c-2").start()

        async def warns():
            return "An override stops" in (await visitor.get(url())).text

        await until(warns)
        await system.get(con_calls_api, "c-2").terminate()
        for scope in "total", f"key {HOSTILE}":
            await visitor.post("/limit/reset", {"limit": api.name, "scope": quote(scope)})
        assert (await read_limit(system.store, api.name)).overridden == []


async def test_a_key_is_trimmed_unless_a_run_uses_it_with_its_spaces(tmp_path):
    async with slowed(tmp_path) as (system, _):
        run = system.get(con_queue, "q-1")
        await run.start(" used ")
        await reaches(run, "waiting")
        await until(lambda: read_limit(system.store, "con-desk"))
        visitor = await Visitor(system).sign_in(PAGE)
        for key in " typed ", " used ":
            await visitor.post("/limit/override", {"limit": "con-desk", "scope": "key", "key": key, "at_once": "1"})
        status = await read_limit(system.store, "con-desk")
        assert {each.scope for each in status.overridden} == {"key typed", "key  used "}


async def test_a_form_that_is_sent_again_changes_nothing(tmp_path):
    async with slowed(tmp_path) as (system, _):
        visitor, form = Visitor(system), {"limit": api.name, "scope": "total", "at_once": "0"}
        await visitor.sign_in(PAGE)
        steps = ("override", "a", 2), ("reset", "b", 1), ("override", "a", 1), ("override", "c", 2), ("reset", "b", 2)
        for action, key, count in steps:
            assert (await visitor.post(f"/limit/{action}", form | {"once": key})).status == 303
            assert len((await read_limit(system.store, api.name)).overridden) == count


async def test_the_command_line_and_a_client_set_and_reset_overrides(tmp_path, monkeypatch):
    async def limits(*arguments, status=0):
        done = await command("limits", *arguments)
        assert done.exit_code == status, done.output
        return done.stderr if status else done.stdout

    def from_client():
        with Client(journal) as client:
            client(api.reset(client, key=HOSTILE))
            client(api.override(client, at_once=9))

    async with slowed(tmp_path) as (_, journal):
        monkeypatch.setenv("COLUMNS", "200")
        monkeypatch.setenv("ACTORKIT_JOURNAL", journal)
        await asyncio.to_thread(from_client)
        assert "1 at once (overrides 3 at once)" in await limits("set", api.name, "--at-once", "1", "--for", "1h")
        await limits("--journal", journal, "reset", api.name, "--only-temporary")
        (rule,) = json.loads(await limits(api.name, "--json"))["overridden"]
        assert rule["in_force"]["at_once"] == 9
        assert "typo" in await limits("set", "typo", "--at-once", "1", status=1)
        assert "'set'" in await limits("--", "set", status=1)
        await limits("set", api.name, status=2)
        await limits(api.name, "reset", status=2)


@pytest.mark.slow
@pytest.mark.heavy
async def test_the_form_works_on_a_laptop_and_a_phone(tmp_path):
    async with chromium() as browser, slowed(tmp_path) as (system, _):
        page, faults = await open_page(browser)
        cookies = (await Visitor(system).sign_in(PAGE)).cookies.items()
        await page.context.add_cookies([{"name": k, "value": v, "url": system.console_url} for k, v in cookies])
        await page.goto(system.console_url.removesuffix(url()) + PAGE)
        await page.get_by_label("At once").fill("1")
        await page.get_by_role("button", name="Override").click()
        await page.wait_for_selector("[aria-label='Reset total']")
        await page.wait_for_load_state()
        for size in PHONE, LAPTOP:
            await page.set_viewport_size(size)
            faults += await page.evaluate(LAYOUT_FAULTS)
        await page.screenshot(path=screenshots(tmp_path) / "limit-overrides.png", full_page=True)
        assert faults == []
