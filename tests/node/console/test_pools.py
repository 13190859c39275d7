"""Pools and the progress of steps, in the console and on the command line."""

import asyncio
import json
import os
from contextlib import asynccontextmanager

import pytest

from actorkit import ActorSystem, Worker, Workers, progress, step
from actorkit._node.admin.run_timeline import read_run
from actorkit._node.console import source
from actorkit._node.console.rendering import url
from actorkit.workers.listing import read_pool
from actorkit.workflow.runner import open_step
from tests.cli.kit import command
from tests.node.console.bank import HOSTILE
from tests.node.console.kit import LAPTOP, LAYOUT_FAULTS, PHONE, chromium, open_page, reaches, screenshots
from tests.node.console.visitor import Visitor, bearer, links
from tests.support.waiting import until


@step(on=Workers("con-gpu"), timeout_s=3600)
async def con_render() -> None:
    progress({"frame": 4711, "scene": HOSTILE})
    await asyncio.Event().wait()


@step(on=Workers("con-idle"))
async def con_print() -> None:
    pass


RUNNING, UNSERVED = f"{con_render.job.name}/{HOSTILE}", f"{con_print.job.name}/p-1"
NO_WORKERS = "Pool con-idle has no workers"


@pytest.fixture
def journal(tmp_path):
    return f"sqlite:///{tmp_path}/journal.db"


@asynccontextmanager
async def busy(journal):
    """One step runs, two wait behind it, and one waits in a pool without workers."""
    async with (
        ActorSystem(journal, shards=2, operations="127.0.0.1:0") as system,
        Worker(system, {"con-gpu": 1}, grace_s=0),
    ):
        first = system.get(con_render.options(key=HOSTILE), HOSTILE)

        async def has_progress():
            return (await first.status()).progress

        async def are_queued():
            return (await read_pool(system.store, "con-gpu")).waiting == 2

        await first.start()
        await until(has_progress)
        for priority in 1, 2:
            await system.get(con_render.options(key="acme", priority=priority), f"r-{priority}").start()
        await system.get(con_print, "p-1").start()
        await until(are_queued)
        await reaches(system.get(con_print, "p-1"), "waiting")
        yield system


async def test_the_console_leads_from_a_pool_to_its_runs_and_back(journal, monkeypatch):
    monkeypatch.setattr(open_step, "_SAVE_PROGRESS_S", 3600)
    async with busy(journal) as system:
        visitor, idle = Visitor(system), url("/pool", name="con-idle")
        for path in url(), url("/run", id=UNSERVED):
            page = await visitor.get(path)
            assert NO_WORKERS in page.text
            assert idle in links(page)
        assert NO_WORKERS in (await visitor.get(idle)).text
        assert "con-gpu 1 1 1 2" in (await visitor.get(url("/workers"))).text
        pool = await visitor.get(url("/pool", name="con-gpu"))
        queue = [url("/run", id=f"{con_render.job.name}/{id}") for id in ("r-2", "r-1")]
        assert [link for link in links(pool) if "/run?" in link] == [url("/run", id=RUNNING), *queue]
        assert "<img src=x" not in pool.html
        of_acme = await visitor.get(url("/pool", name="con-gpu", key="acme"))
        assert [link for link in links(of_acme) if "/run?" in link] == queue

        async def shows_unsaved_progress():
            return "frame 4711" in (await visitor.get(url("/run", id=RUNNING))).text

        await until(shows_unsaved_progress)
        for path in url("/pool"), url("/pool", name="unknown"):
            assert (await visitor.get(path)).status == 404


@pytest.mark.parametrize("listed", [50, 0])
async def test_a_running_step_has_a_bar_that_names_its_pool_and_worker(journal, monkeypatch, listed):
    monkeypatch.setattr(source, "POOL_ROWS", listed)
    async with busy(journal) as system:
        page = await Visitor(system).get(url("/run", id=RUNNING))
        (worker,) = (await read_pool(system.store, "con-gpu")).workers
        assert page.text.count("con_render running") == 1
        assert f"On worker {worker.id} of pool con-gpu" in page.text
        assert url("/pool", name="con-gpu") in links(page)
        assert 'x2="100.0%"' in page.html
        assert "con_print running" not in (await Visitor(system).get(url("/run", id=UNSERVED))).text


@pytest.mark.thorough
async def test_the_command_line_shows_pools_progress_and_why_a_run_waits(journal, monkeypatch):
    monkeypatch.setattr(open_step, "_SAVE_PROGRESS_S", 0)
    monkeypatch.setenv("COLUMNS", "300")

    async def output(name, *arguments, status=0):
        result = await command(name, "--journal", journal, *arguments)
        assert result.exit_code == status, result.output
        assert result.output.replace("\n", "").isprintable()
        return result.stdout

    async def stored_progress():
        return (await read_run(system.store, RUNNING)).progress

    async with busy(journal) as system:
        await until(stored_progress)
        details = await output("workers", "con-gpu", "--limit", "1")
        assert ("<img" in details, "/r-2" in details, "/r-1" in details) == (True, True, False)
    assert "4711" in await output("runs", "show", RUNNING)
    shown = json.loads(await output("runs", "show", RUNNING, "--json"))
    assert list(shown["progress"].values()) == [{"frame": 4711, "scene": HOSTILE}]
    for arguments in ["workers"], ["runs", "show", UNSERVED], ["runs", "--phase", "waiting"]:
        assert NO_WORKERS in await output(*arguments)
    assert [each["name"] for each in json.loads(await output("workers", "--json"))] == ["con-gpu", "con-idle"]
    assert json.loads(await output("workers", "con-gpu", "--key", "acme", "--json"))["waiting"] == 2
    await output("workers", "unknown", status=1)
    await output("workers", "--key", "acme", status=2)
    await output("runs", "show", f"{UNSERVED}0", status=1)


@pytest.mark.slow
@pytest.mark.heavy
async def test_the_pages_are_readable_on_a_laptop_and_a_phone(journal, tmp_path):
    pages = {
        "pools": url("/workers"),
        "pool": url("/pool", name="con-gpu"),
        "run-progress": url("/run", id=RUNNING),
        "run-unserved": url("/run", id=UNSERVED),
    }
    async with chromium() as browser, busy(journal) as system:
        page, faults = await open_page(browser, extra_http_headers=bearer(system))
        for name, path in pages.items():
            assert (await page.goto(system.console_url.removesuffix(url()) + path)).status == 200
            for size, scheme in ((PHONE, "dark"), (LAPTOP, "light")):
                await page.set_viewport_size(size)
                await page.emulate_media(color_scheme=scheme)
                faults += [f"{name}, {scheme}: {fault}" for fault in await page.evaluate(LAYOUT_FAULTS)]
                if "CONSOLE_SCREENSHOTS" in os.environ:
                    await page.screenshot(path=screenshots(tmp_path) / f"{name}-{size['width']}.png", full_page=True)
        assert faults == []
