"""The pages on web frameworks and streams: their programs run as they stand there, with several workers."""

import asyncio
import re
import signal
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import aiohttp
import pytest

from tests.docs.pages import blocks, save_files
from tests.processes.ports import free_port
from tests.support.waiting import until

pytestmark = pytest.mark.slow

*_, TICKETS, WITH_COOKIE, WITH_AIOHTTP, SCRIPT = blocks("how-to/web-frameworks.md")


@asynccontextmanager
async def served(directory: Path, port: int, *command: str) -> AsyncIterator[aiohttp.ClientSession]:
    """The program, from when it is answered until it has ended as it should."""
    with (directory / "log").open("wb") as log:
        process = await asyncio.create_subprocess_exec(sys.executable, *command, cwd=directory, stdout=log, stderr=log)
    try:
        async with aiohttp.ClientSession(base_url=f"http://127.0.0.1:{port}") as session, asyncio.timeout(60):
            while True:
                try:
                    async with session.get("/"):
                        break
                except aiohttp.ClientError:
                    assert process.returncode is None, (directory / "log").read_text()
                    await asyncio.sleep(0.05)
            yield session
        process.send_signal(signal.SIGTERM)
        async with asyncio.timeout(60):
            await process.wait()
        assert "Traceback" not in (directory / "log").read_text()
    finally:
        if process.returncode is None:
            process.kill()


async def sold(session: aiohttp.ClientSession, buyers: int) -> list[int]:
    """The numbers of the tickets, each bought on a connection of its own, which any worker may take."""

    async def buy(buyer: int) -> int:
        async with session.post(f"/concerts/queen/tickets?buyer={buyer}", headers={"Connection": "close"}) as response:
            assert response.status == 200, await response.text()
            return int(await response.text())

    return sorted(await asyncio.gather(*(buy(buyer) for buyer in range(buyers))))


@pytest.mark.slow
async def test_four_workers_of_uvicorn_are_one_box_office(tmp_path: Path) -> None:
    (tmp_path / "tickets.py").write_text(TICKETS)
    port = free_port()
    command = ("-m", "uvicorn", "tickets:app", "--workers", "4", "--port", str(port))
    async with served(tmp_path, port, *command) as session:
        assert await sold(session, 100) == list(range(1, 101))
        async with session.post("/concerts/queen/tickets?buyer=eve") as response:
            problem = await response.json()
            assert (response.status, response.content_type) == (409, "application/problem+json")
            assert (problem["type"], problem["detail"]) == ("/problems/sold-out", "all 100 seats are sold")
        async with session.post(f"/concerts/{'q' * 600}/tickets?buyer=eve") as response:
            assert response.status == 400


async def test_uvicorn_reloads_a_changed_entity_and_keeps_its_events(tmp_path: Path) -> None:
    (tmp_path / "tickets.py").write_text(TICKETS)
    port = free_port()
    command = ("-m", "uvicorn", "tickets:app", "--reload", "--timeout-graceful-shutdown", "2", "--port", str(port))
    async with served(tmp_path, port, *command) as session:
        assert await sold(session, 2) == [1, 2]
        (tmp_path / "tickets.py").write_text(TICKETS.replace("return len(", "return 1000 + len("))
        await until(lambda: (tmp_path / "log").read_text().count("startup complete") == 2, "the reload")
        assert await sold(session, 1) == [1003]


@pytest.mark.slow
async def test_what_a_run_publishes_is_followed_as_server_sent_events_over_lost_connections(tmp_path: Path) -> None:
    save_files("how-to/follow-events.md", tmp_path)
    port = free_port()
    words: list[str] = []
    async with served(tmp_path, port, "-m", "uvicorn", "chat:app", "--workers", "2", "--port", str(port)) as session:
        while True:
            headers = {"Connection": "close", "Last-Event-ID": str(len(words) - 1)}
            async with session.get("/rooms/queen/summary", headers=headers) as response:
                assert response.content_type == "text/event-stream"
                event = (await response.content.readuntil(b"\n\n")).decode()
            if (part := re.fullmatch(r'id: (\d+)\ndata: "(\w+)"\n\n', event)) is None:
                break
            words[int(part[1]) :] = [part[2]]
    assert event.startswith("event: end")
    assert " ".join(words) == "queen was loud and far too short"


async def test_the_same_with_aiohttp_and_in_a_script(tmp_path: Path) -> None:
    (tmp_path / "tickets.py").write_text(TICKETS)
    port = free_port()
    (tmp_path / "office.py").write_text(WITH_AIOHTTP.replace("port=8000", f"port={port}"))
    (tmp_path / "job.py").write_text(SCRIPT)
    async with served(tmp_path, port, "office.py") as session:
        for number in range(1, 11):
            async with session.post("/rpc/concert/queen/buy", json={"buyer": "cy"}) as response:
                assert await response.json() == number
        job = [sys.executable, "job.py", "ann", "bob"]
        done = await asyncio.to_thread(subprocess.run, job, cwd=tmp_path, capture_output=True, text=True, timeout=60)
        assert done.stdout == "ann 11\nbob 12\n", done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_script_ends_at_a_signal_without_a_traceback(tmp_path: Path, number: int) -> None:
    (tmp_path / "tickets.py").write_text(TICKETS)
    buys = "        for buyer in buyers:"
    waits = "        print('here', flush=True)\n        await asyncio.sleep(60)\n"
    (tmp_path / "job.py").write_text("import asyncio\n" + SCRIPT.replace(buys, waits + buys))
    job = [sys.executable, "job.py"]
    with subprocess.Popen(job, cwd=tmp_path, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline() == "here\n"
            process.send_signal(number)
            _, errors = process.communicate(timeout=60)
        finally:
            process.kill()
    assert process.returncode == 128 + number
    [logged] = errors.splitlines()
    assert "journal.created" in logged


async def test_a_cookie_carries_a_write_token_to_any_worker(tmp_path: Path) -> None:
    (tmp_path / "tickets.py").write_text(TICKETS + WITH_COOKIE)
    port = free_port()
    async with served(tmp_path, port, "-m", "uvicorn", "tickets:app", "--workers=2", f"--port={port}") as session:
        headers = {"Connection": "close"}

        async def concerts() -> list[dict[str, int]]:
            async with session.get("/concerts", headers=headers) as response:
                assert response.status in (200, 503), await response.text()
                return [await response.json()] if response.ok else []

        for seats in range(1, 11):
            async with session.post("/concerts/queen/tickets?buyer=ann", headers=headers) as response:
                assert response.status == 200, await response.text()
                headers["Cookie"] = f"actorkit-writes={response.cookies['actorkit-writes'].value}"
            assert await until(concerts) == [{"queen": seats}]
        async with session.get("/concerts", headers={"Cookie": "actorkit-writes=damaged"}) as response:
            assert response.status == 200
