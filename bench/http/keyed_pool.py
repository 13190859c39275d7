"""Does one pool of the capacity service take 200,000 keyed requests at a steady rate, and through a ``kill -9``?

Three nodes of ``actorkit demo`` share a SQLite file. Each client reserves and then releases, with a new
``Idempotency-Key`` for every request, and repeats a request that fails on the next node. Halfway, the pool's owner is
killed. At the end every request is sent again, and must get its first answer.

``python -m bench.http.keyed_pool PYTHON`` runs the nodes with another interpreter.
"""

import asyncio
import json
import subprocess
import sys
import time
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import pairwise
from pathlib import Path
from typing import Any

import aiohttp

import actorkit
from actorkit._base.ids import shard_of
from actorkit.journal.urls import journal_from_url
from bench.http.servers import START_MAX_S, free_port, post, serves
from bench.measure import scratch

REQUESTS = 200_000
CLIENTS = 128
POOL = "tickets"
CAPACITY = 1_000
RETRY_MAX_S = 60


class Clients:
    def __init__(self, session: aiohttp.ClientSession, ports: list[int]) -> None:
        self.session = session
        self.ports = ports
        self.answers: list[tuple[str, str, dict[str, Any], bytes]] = []
        """Path, key, request and answer."""
        self.answered_s: list[float] = []
        self.retries = 0

    async def send(self, node: int, path: str, key: str, request: dict[str, Any]) -> bytes:
        async with asyncio.timeout(RETRY_MAX_S):
            while True:
                url = f"http://127.0.0.1:{self.ports[node % len(self.ports)]}{path}"
                with suppress(aiohttp.ClientError):
                    async with self.session.post(url, json=request, headers={"Idempotency-Key": key}) as response:
                        answer = await response.read()
                    if response.status == 200:
                        return answer
                    if response.status not in (503, 504):
                        raise RuntimeError(f"{path} was answered with {response.status}: {answer!r}")
                self.retries += 1
                node += 1
                await asyncio.sleep(0.05)

    async def send_new(self, node: int, path: str, request: dict[str, Any]) -> Any:
        key = str(uuid.uuid4())
        answer = await self.send(node, path, key, request)
        self.answers.append((path, key, request, answer))
        self.answered_s.append(time.monotonic())
        return json.loads(answer)


@contextmanager
def _node(python: str, name: str, port: int, journal: str, log: Path) -> Iterator[subprocess.Popen[bytes]]:
    command = [python, "-m", "_actorkit_main", "demo", "node", "--name", name, "--http", f"127.0.0.1:{port}"]
    with log.open("ab") as output:
        process = subprocess.Popen([*command, "--journal", journal], stdout=output, stderr=output)
    try:
        give_up_s = time.monotonic() + START_MAX_S
        while not serves(port):
            if process.poll() is not None or time.monotonic() > give_up_s:
                raise RuntimeError(f"Node {name} did not start: {log.read_text()}")
            time.sleep(0.02)
        yield process
    finally:
        process.terminate()
        process.wait()


async def _owner(journal: str) -> str:
    store = journal_from_url(journal)
    await store.open(None)
    try:
        (status,) = await store.status([shard_of(f"pool/{POOL}", store.shards)])
        return status.owner
    finally:
        await store.close()


async def _measure(journal: str, nodes: dict[str, Any], ports: list[int], requests: int) -> dict[str, Any]:
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as session:
        clients, pairs = Clients(session, ports), iter(range(requests // 2))

        async def reserve_and_release(client: int) -> None:
            for pair in pairs:
                if pair == requests // 4:
                    owner = await _owner(journal)
                    (name,) = [name for name in nodes if owner.startswith(name)]
                    nodes[name].kill()
                    killed.append(ports[list(nodes).index(name)])
                granted = await clients.send_new(client, "/rpc/reserve", {"pool_id": POOL, "quantity": 1})
                await clients.send_new(client, "/rpc/release", {"reservation_id": granted["reservation_id"]})
                if killed and clients.retries:
                    # As a load balancer would, once requests have failed.
                    clients.ports = [port for port in ports if port not in killed]

        killed: list[int] = []
        begin_s = time.monotonic()
        await asyncio.gather(*map(reserve_and_release, range(CLIENTS)))
        answers, changed = iter(clients.answers), 0

        async def repeat(client: int) -> None:
            nonlocal changed
            for path, key, request, first in answers:
                again = await clients.send(client, path, key, request)
                changed += again != first

        repeat_s = time.monotonic()
        await asyncio.gather(*map(repeat, range(CLIENTS)))
        repeats_per_s = requests / (time.monotonic() - repeat_s)
        async with session.get(f"http://127.0.0.1:{clients.ports[0]}/rpc/pools/{POOL}") as response:
            pool = await response.json()
    tenth = requests // 10
    marks_s = [begin_s, *clients.answered_s[tenth - 1 :: tenth]]
    return {
        "per_second_by_tenth": [round(tenth / (end_s - start_s)) for start_s, end_s in pairwise(marks_s)],
        "longest_pause_s": round(max(end_s - start_s for start_s, end_s in pairwise(clients.answered_s)), 2),
        "retries": clients.retries,
        "repeats_per_second": round(repeats_per_s),
        "changed_answers": changed,
        "effects": pool["version"] - 1,
        "reserved": pool["reserved"],
    }


def measure(directory: Path, python: str = sys.executable, requests: int = REQUESTS) -> dict[str, Any]:
    journal, ports = f"sqlite:///{directory / 'pool.db'}", [free_port() for _ in range(3)]
    with ExitStack() as stack:
        nodes = {
            f"n{number}": stack.enter_context(_node(python, f"n{number}", port, journal, directory / "nodes.log"))
            for number, port in enumerate(ports, 1)
        }
        post(ports[0], "/rpc/pools", {"pool_id": POOL, "capacity": CAPACITY})
        return actorkit.run(_measure(journal, nodes, ports, requests))


if __name__ == "__main__":
    with scratch() as scratch_directory:
        figures = measure(scratch_directory, *sys.argv[1:2])
    print(json.dumps(figures, indent=2))
    sys.exit((figures["changed_answers"], figures["effects"], figures["reserved"]) != (0, REQUESTS, 0))
