"""An application behaves as under its own server, apart from the differences that the guide lists."""

import signal
import sys

import aiohttp
import pytest

from tests.cli.processes import ACTORKIT, PROJECT, started
from tests.processes.ports import free_port
from tests.support.waiting import PATIENCE_S, until

pytestmark = pytest.mark.slow

MODULE = "tests.http.hosting.compared"
REQUESTS = {
    "rounding that was set at import": ("POST", "/rounding", 0),
    "a context variable": ("POST", "/context", 0),
    "the variable in the next request": ("POST", "/context", 0),
    "a command": ("POST", "/command", 0),
    "a rejection": ("POST", "/rejection", 0),
    "middleware after a rejection": ("POST", "/tracked", 0),
    "a bug in a command": ("POST", "/bug_in_command", 0),
    "middleware after a bug in a command": ("POST", "/tracked", 0),
    "a bug in a route": ("POST", "/bug_in_route", 0),
    "middleware after a bug in a route": ("POST", "/tracked", 0),
    "ending a subprocess": ("POST", "/subprocess", 0),
    "an unknown path": ("POST", "/no/route", 0),
    "a wrong method": ("GET", "/command", 0),
    "a body": ("POST", "/rounding", 500_000),
    "a large body": ("POST", "/rounding", (1 << 20) + 1),
}
"""The method, path and body size of each request, in order."""
DIFFERENCES = {
    "a rejection": ((409, "/problems/too-few"), "errors"),
    "middleware after a rejection": ((200, "null"), "middleware"),
    "a bug in a command": ((500, "/problems/internal-error"), "errors"),
    "a large body": ((413, "/problems/request-too-large"), "bodies"),
}
"""The node's result, and the row of the guide that allows it."""


async def results_of(command, port, directory, requests):
    async def listens():
        assert process.poll() is None, process.stderr.read()
        try:
            return await ask("GET", "/", 0)
        except aiohttp.ClientConnectorError:
            return False

    async def ask(method, path, size):
        # uvicorn closes the connection after an exception, without saying so.
        headers = {"Connection": "close"} if path.startswith(("/bug", "/rejection")) else {}
        async with http.request(method, path, data="x" * size, headers=headers) as response:
            if response.content_type == "application/problem+json":
                return response.status, (await response.json())["type"]
            return response.status, await response.text()

    with started(command, directory) as process:
        async with aiohttp.ClientSession(f"http://127.0.0.1:{port}") as http:
            await until(listens)
            results = {name: await ask(*request) for name, request in requests.items()}
        process.terminate()
        printed, _ = process.communicate(timeout=PATIENCE_S)
    assert "closed with 11" in printed
    assert "POST /command" in printed
    return results


@pytest.mark.filterwarnings("ignore:Sending a large body")
@pytest.mark.parametrize("factory", ["create_fastapi", "create_aiohttp"])
async def test_each_difference_from_the_plain_server_is_in_the_guide(factory, tmp_path):
    port = free_port()
    plain = await results_of([sys.executable, "-m", MODULE, factory, str(port)], port, tmp_path, REQUESTS)
    port = free_port()
    command = [*ACTORKIT, "node", MODULE, f"--api={MODULE}:{factory}", f"--http=127.0.0.1:{port}"]
    # The forked child of a plain server inherits its handler of SIGTERM.
    requests = {"ending a fork": ("POST", "/fork", 0)} | REQUESTS
    node = await results_of([*command, "--journal=memory://", "--shards=1"], port, tmp_path, requests)

    assert node.pop("ending a fork") == (200, str(-signal.SIGTERM))
    assert node["rounding that was set at import"] == (200, '"0.13"')
    assert node["middleware after a bug in a command"] == (200, '"HandlerFailed"')
    guide = (PROJECT / "docs/how-to/web-frameworks.md").read_text()
    for name, result in node.items():
        if result != plain[name]:
            expected, row = DIFFERENCES[name]
            assert result == expected
            assert f"\n| {row} |" in guide
