"""The thumbnail service: its routes in this process, and the tutorial's commands as processes."""

import asyncio
import os
import sys
from contextlib import asynccontextmanager
from io import BytesIO
from pathlib import Path

import httpx
import psutil
import pytest
from aiohttp import test_utils
from PIL import Image

from actorkit import ActorSystem, Worker
from actorkit.testing import faked
from examples.thumbnails import pictures
from examples.thumbnails.jobs import make_thumbnails
from examples.thumbnails.web import application
from tests.node.console.kit import chromium, screenshots
from tests.support.waiting import PATIENCE_S, until

pytestmark = pytest.mark.thorough

PROJECT = Path(__file__).parents[2]
SERVICE = "examples.thumbnails --port 0"
WORKER = "_actorkit_main worker examples.thumbnails.jobs --serve images --slots 1 --journal sqlite:///thumbnails.db"


def photo(size=(600, 400), format="JPEG"):
    Image.linear_gradient("L").resize(size).save(content := BytesIO(), format)
    return content.getvalue()


def client(url):
    return httpx.AsyncClient(base_url=str(url), timeout=PATIENCE_S, trust_env=False)


async def create(http, customer="ann", samples=0, **files):
    uploads = [("pictures", each) for each in files.items()]
    response = await http.post("/albums", data={"customer": customer, "samples": samples}, files=uploads)
    return response.raise_for_status().json()["id"]


async def album(http, id, condition=lambda album: album["phase"] in ("done", "refused")):
    async def found():
        return [each for each in (await http.get("/albums")).json() if each["id"] == id and condition(each)]

    return (await until(found))[0]


@pytest.fixture
async def http(tmp_path):
    async with (
        ActorSystem(shards=4) as system,
        Worker(system, {"images": 1}, grace_s=0),
        test_utils.TestServer(application(system, tmp_path)) as server,
        client(server.make_url("")) as http,
    ):
        yield http


async def test_uploads_become_thumbnails(http):
    id = await create(http, wide=photo(), tall=photo((400, 800), "PNG"))
    assert (await album(http, id))["done"] == 2
    made = [Image.open(BytesIO((await http.get(f"/albums/{id}/{number}.png")).content)) for number in (0, 1)]
    assert [each.size for each in made] == [(240, 160), (80, 160)]
    assert (await http.get(f"/albums/{id}/2.png")).status_code == 404
    assert (await http.post(f"/albums/{id}/cancel")).status_code == 409


async def test_bad_forms_and_files_are_rejected(http, monkeypatch):
    for customer, samples in [("", 1), ("a/b", 1), ("ann", 0), ("ann", -1), ("ann", 49), ("ann", "many")]:
        assert (await http.post("/albums", data={"customer": customer, "samples": samples})).status_code == 400
    monkeypatch.setattr(pictures, "PIXELS_MAX", 600 * 400)
    for name, content in {"text": b"meow", "empty": b"", "cut": photo()[:2000], "huge": photo((601, 400))}.items():
        ended = await album(http, await create(http, **{name: content}))
        assert ended["phase"] == "refused"
        assert f"'{name}' {'has more' if name == 'huge' else 'is damaged'}" in ended["why"]


async def thumbnail(http, id, number):
    return Image.open(BytesIO((await http.get(f"/albums/{id}/{number}.png")).raise_for_status().content))


@pytest.mark.parametrize("customer", ["Jürgen", "Ju\u0308rgen", "Mary O'Neil", "李", ".."])
async def test_a_customer_may_have_any_name(http, customer):
    id = await create(http, customer, **{"grün.jpg": photo()})
    assert (await album(http, id))["phase"] == "done"
    assert (await thumbnail(http, id, 0)).size == (240, 160)


async def test_one_bad_file_spoils_no_other(http):
    id = await create(http, bitmap=photo((400, 800), "BMP"), text=b"meow", last=photo((400, 400)))
    ended = await album(http, id)
    assert (ended["phase"], ended["done"]) == ("done", 3)
    (problem,) = ended["problems"]
    assert "'text' is damaged" in problem
    assert [(await thumbnail(http, id, number)).size for number in (0, 2)] == [(80, 160), (160, 160)]


async def test_a_picture_with_16_bits_keeps_its_shades(http):
    Image.new("I;16", (60, 40), 100 * 257).save(content := BytesIO(), "PNG")
    id = await create(http, scan=content.getvalue())
    await album(http, id)
    assert (await thumbnail(http, id, 0)).getpixel((5, 5)) == (100, 100, 100, 255)


async def test_customers_take_turns(http):
    started, may_end = [], asyncio.Event()

    async def fake(folder, uploads, samples):
        started.append(Path(folder).name)
        await may_end.wait()

    with faked(make_thumbnails, by=fake):
        ids = [await create(http, "ann", 1)]
        await until(lambda: started)
        for customer in ("ann", "ann", "bob"):
            ids.append(await create(http, customer, 1))
            await album(http, ids[-1], lambda album: "slot" in album["why"])
        may_end.set()
        await until(lambda: len(started) == 4)
    assert started[-1] == ids[2]


@asynccontextmanager
async def running(command, directory):
    environment = {name: value for name, value in os.environ.items() if not name.startswith("ACTORKIT_")}
    environment |= {"PYTHONPATH": str(PROJECT), "ACTORKIT_OPERATIONS": "127.0.0.1:0"}
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", *command.split(), cwd=directory, env=environment, stdout=asyncio.subprocess.PIPE
    )
    try:
        yield process
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


async def url_of(service):
    return (await service.stdout.readline()).decode().split()[-1]


@pytest.mark.slow
@pytest.mark.heavy
async def test_a_visitor_watches_cancels_and_uploads(tmp_path):
    from playwright.async_api import expect  # noqa: PLC0415

    async with running(f"{SERVICE} --slots 1", tmp_path) as service, chromium() as browser:
        page, errors = await browser.new_page(), []
        page.set_default_timeout(PATIENCE_S * 1000)
        page.on("pageerror", lambda error: errors.append(error))
        await page.goto(await url_of(service))
        await page.get_by_role("button", name="Generate samples").click()
        samples = page.get_by_role("article", name="ann")
        await expect(samples.get_by_alt_text("Picture 1", exact=True)).to_have_js_property("naturalWidth", 240)
        await samples.get_by_role("button", name="Cancel").click()
        await expect(samples).to_contain_text("cancelled")
        for customer, content, shown in [("bob", photo(), "done: 1 of 1"), ("eve", b"meow", "'cat.jpg' is damaged")]:
            await page.get_by_label("Customer").fill(customer)
            file = {"name": "cat.jpg", "mimeType": "image/jpeg", "buffer": content}
            await page.get_by_label("upload").set_input_files(file)
            await expect(page.get_by_role("article", name=customer)).to_contain_text(shown)
        await page.screenshot(path=screenshots(tmp_path) / "thumbnails.png")
        assert errors == []
        if sys.platform == "linux":
            assert [each.path for each in psutil.Process(service.pid).memory_maps() if "/PIL/" in each.path] == []
        service.terminate()
        assert await service.wait() == 0


@pytest.mark.slow
@pytest.mark.heavy
async def test_an_album_continues_after_its_separate_worker_is_killed(tmp_path):
    async with running(f"{SERVICE} --slots 0", tmp_path) as service, client(await url_of(service)) as http:
        id = await create(http, first=photo(), second=photo())
        await album(http, id, lambda album: "no worker" in album["why"])
        first, second = (tmp_path / "albums" / id / f"{number}.upload" for number in (0, 1))
        second.unlink()
        os.mkfifo(second)  # Opening it blocks, so the worker is killed at this picture.
        async with running(WORKER, tmp_path):
            await until(first.with_suffix(".png").exists)
            first.with_suffix(".png").unlink()  # Now only the step's progress can count this picture.
            await album(http, id, lambda album: album["done"] == 1)
        second.unlink()
        first.rename(second)  # An attempt that began at the first picture would now fail.
        async with running(WORKER, tmp_path):
            assert (await album(http, id))["phase"] == "done"
