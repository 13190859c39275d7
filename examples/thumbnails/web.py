"""The HTTP routes. An album is a folder and one background job, whose id starts with the customer's name."""

import asyncio
import re
from pathlib import Path
from uuid import uuid4

from aiohttp import web

from actorkit import ActorSystem, Rejected
from examples.thumbnails.jobs import make_thumbnails

PICTURES_MAX = 48
UPLOAD_MAX_BYTES = 64 << 20
SHOWN_MAX = 20
ALBUM = r"/albums/{id:[\w-]{1,64}}"


def application(system: ActorSystem, directory: Path) -> web.Application:
    """Return the web application. The workers must see `directory` under the same absolute path."""

    async def page(_: web.Request) -> web.FileResponse:
        return web.FileResponse(Path(__file__).with_name("page.html"))

    async def create(request: web.Request) -> web.Response:
        customer, files, samples = await _read_form(request)
        id = re.sub(r"\W", "_", customer) + f"-{uuid4().hex[:12]}"  # The id is also a folder's name.
        await asyncio.to_thread(_store, directory / id, files, samples)
        job = system.get(make_thumbnails.options(key=customer), id)
        await job.start(str(directory / id), [f"{file.filename!r:.100}" for file in files], samples)
        return web.json_response({"id": id}, status=202)

    async def describe(id: str) -> dict[str, object]:
        status = await system.get(make_thumbnails, id).status()
        written, total, problems = await asyncio.to_thread(_contents, directory / id)
        why = status.why or "".join(f"waiting for {each}" for each in status.waiting_for)
        done = status.progress or written  # Only a running step has progress.
        return {"id": id, "phase": status.phase, "why": why, "done": done, "total": total, "problems": problems}

    async def albums(_: web.Request) -> web.Response:
        runs = sorted([(run.started_at, run.id) async for run in system.runs(make_thumbnails.job)])
        return web.json_response([await describe(id) for _, id in runs[-SHOWN_MAX:]])

    async def cancel(request: web.Request) -> web.Response:
        try:
            await system.get(make_thumbnails, request.match_info["id"]).cancel()
        except Rejected as rejection:
            raise web.HTTPConflict(text=str(rejection)) from None
        return web.Response(status=204)

    async def thumbnail(request: web.Request) -> web.FileResponse:
        return web.FileResponse(directory / request.match_info["id"] / request.match_info["file"])

    app = web.Application(client_max_size=UPLOAD_MAX_BYTES)
    app.router.add_get("/", page)
    app.router.add_get("/albums", albums)
    app.router.add_post("/albums", create)
    app.router.add_post(ALBUM + "/cancel", cancel)
    app.router.add_get(ALBUM + r"/{file:\d{1,2}\.png}", thumbnail)
    return app


async def _read_form(request: web.Request) -> tuple[str, list[web.FileField], int]:
    try:
        form = await request.post()
        customer, samples = str(form.get("customer", "")), int(str(form.get("samples", 0)))
    except ValueError:
        raise web.HTTPBadRequest(text="Send a form with a customer, and pictures or a number of samples.") from None
    files = [each for each in form.values() if isinstance(each, web.FileField)]
    if not (re.fullmatch(r"[^/]{1,32}", customer) and customer.isprintable()):
        raise web.HTTPBadRequest(text="A customer's name has 1 to 32 printable characters, and no slash.")
    if samples < 0 or not 1 <= len(files) + samples <= PICTURES_MAX:
        raise web.HTTPBadRequest(text=f"An album has 1 to {PICTURES_MAX} pictures.")
    return customer, files, samples


def _contents(folder: Path) -> tuple[int, int, list[str]]:
    total = folder / "total"
    problems = [each.read_text(encoding="utf-8") for each in sorted(folder.glob("*.problem"))]
    return len([*folder.glob("*.png")]), int(total.read_text()) if total.exists() else 0, problems


def _store(folder: Path, files: list[web.FileField], samples: int) -> None:
    folder.mkdir(parents=True)
    (folder / "total").write_text(str(len(files) + samples))
    for number, upload in enumerate(files):
        (folder / f"{number}.upload").write_bytes(upload.file.read())
