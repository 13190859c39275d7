"""The one-file service in the capacity service's README works as that page says."""

import asyncio
import json
import os
import shlex
import shutil
import sys
from contextlib import asynccontextmanager

import httpx
import pytest

from tests.capacity_service.ports import three_free_ports
from tests.docs.pages import PROJECT, blocks, shell
from tests.support.waiting import until

PAGE = "../examples/capacity_service/README.md"
PROGRAM = (PROJECT / "examples" / "capacity_service" / "simple.py").read_text()
START, BUY, ABANDON, START_FULL = blocks(PAGE, "sh")[-4:]


def test_the_file_has_under_100_lines():
    assert len(PROGRAM.splitlines()) < 100


@asynccontextmanager
async def node(directory, port, start=START, probe="/free"):
    """Run the README's command, yield a client, and end the node with ``kill -9``."""
    _, *arguments = shlex.split(start.replace(":8000", f":{port}"))
    environment = {**os.environ, "PYTHONPATH": str(PROJECT), "ACTORKIT_OPERATIONS": "127.0.0.1:0"}
    command = [sys.executable, "-m", "_actorkit_main", *arguments]
    process = await asyncio.create_subprocess_exec(*command, cwd=directory, env=environment)
    try:
        async with httpx.AsyncClient(base_url=f"http://127.0.0.1:{port}/pool", timeout=60) as http:

            async def serves():
                assert process.returncode is None
                try:
                    return (await http.get(probe)).is_success
                except httpx.ConnectError:
                    return False

            await until(serves, within_s=60)
            yield http
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


async def watch(command, *, until_free):
    """Run the README's last command until its stream shows so many free units."""
    curl = await asyncio.create_subprocess_exec(*shlex.split(command), stdout=asyncio.subprocess.PIPE)
    try:
        async with asyncio.timeout(60):
            await curl.stdout.readuntil(f'"value":{until_free}}}'.encode())
    finally:
        curl.kill()
        await curl.communicate()


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("curl") is None, reason="the README's requests are made with curl")
async def test_a_reader_buys_abandons_a_hold_kills_the_node_and_adds_another(tmp_path):
    (tmp_path / "simple.py").write_text(PROGRAM)
    port = three_free_ports()
    *requests, stream = (BUY + ABANDON).replace(":8000", f":{port}").splitlines()
    async with node(tmp_path, port):
        printed = await asyncio.to_thread(shell, "\n".join(requests), tmp_path)
    _, confirmed, rejected, released, abandoned = map(json.loads, printed.splitlines())
    assert confirmed is None
    assert released is None
    assert rejected["status"] == 409
    assert '"free":5' in printed

    async with node(tmp_path, port) as first, node(tmp_path, port + 1) as second:
        await watch(stream, until_free=8)
        assert (await second.post("/gpu/confirm", json={"hold": abandoned})).status_code == 409
        assert (await second.post("/gpu/expire", json={"hold": abandoned})).status_code == 404
        for body in ({"units": 0}, {"units": -1}, {"units": 1, "seconds": 10**15}):
            assert (await first.post("/gpu/hold", json=body)).status_code == 400
        answers = await asyncio.gather(*(http.post("/gpu/hold", json={"units": 1}) for http in [first, second] * 5))
        assert sorted(answer.status_code for answer in answers) == [200] * 8 + [409] * 2


@pytest.mark.slow
async def test_actorkit_node_serves_the_full_service(tmp_path):
    port = three_free_ports()
    url = f"http://127.0.0.1:{port}"
    async with node(tmp_path, port, f"{START_FULL} --http 127.0.0.1:8000", f"{url}/health/ready") as http:
        await http.post(f"{url}/rpc/pools", json={"pool_id": "p", "capacity": 2})
        answer = await http.post(f"{url}/rpc/reserve", json={"pool_id": "p"})
    assert answer.json()["remaining"] == 1
    assert answer.headers["Pool-Owner"] == answer.headers["Served-By"]
