"""The operations port over real HTTP: what it shows, to whom, and how it tells a process to end."""

import asyncio
import json
import socket
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp
import pytest
import uvloop

from actorkit import ActorSystem, Event, PersistentActor, State, applies, command
from actorkit.errors import ConfigurationError
from actorkit.operations.access import is_foreign_page, is_token, operator_token
from tests.node.console.visitor import bearer


class Grown(Event):
    by: int


class Size(State):
    total: int = 0

    @applies(Grown)
    def grown(self, event: Grown) -> None:
        self.total += event.by


class Tree(PersistentActor[Size, Grown], name="operated-tree"):
    @command
    def grow(self, by: int) -> int:
        self.emit(Grown(by))
        return self.state.total


@asynccontextmanager
async def port_of(system: ActorSystem) -> AsyncIterator[aiohttp.ClientSession]:
    """A client of a system's port, which others find among its labels."""
    async with system:
        await system.served()
        address = system.clustering.cluster.myself.labels["operations"]
        async with aiohttp.ClientSession(base_url=f"http://{address}", headers=bearer(system)) as session:
            yield session


async def got(session: aiohttp.ClientSession, path: str, **options: Any) -> tuple[int, Any]:
    async with session.get(path, **options) as response:
        return response.status, json.loads(await response.read())


async def test_it_shows_members_shards_entities_and_their_history(tmp_path: Path) -> None:
    system = ActorSystem(f"sqlite:///{tmp_path}/trees.db", name="n1", shards=4, operations="127.0.0.1:0")
    async with port_of(system) as port:
        await system.get(Tree, "a/b c").grow(2)
        await system.get(Tree, "a/b c").grow(3)
        assert await got(port, "/health/live") == (200, {"status": "live"})
        assert await got(port, "/health/ready") == (200, {"status": "ready"})
        (member,) = (await got(port, "/cluster/members"))[1]["members"]
        assert (member["name"], member["status"]) == ("n1", "up")
        shards = (await got(port, "/cluster/shards"))[1]["shards"]
        assert sum(shard["head"] for shard in shards) == 2
        assert await got(port, "/entities/operated-tree") == (200, {"ids": ["a/b c"], "more": False})
        events = (await got(port, "/entities/operated-tree/a/b c?after=1"))[1]["events"]
        assert [(each["version"], each["fields"], each["state"]) for each in events] == [(2, {"by": 3}, {"total": 5})]
        assert (await got(port, "/entities/operated-tree/a?after=x"))[0] == 400
        async with port.head("/health/ready") as response:
            assert response.status == 200
        async with port.get("/metrics") as response:
            text = await response.text()
        assert "\nactorkit_entity_commands_total 2.0\n" in text
        assert "\nprocess_start_time_seconds " in text
        await system.leave()
        status, problem = await got(port, "/health/ready")
        assert (status, problem["detail"]) == (503, "it is leaving")


@pytest.mark.verifies("P13")
async def test_the_port_is_for_those_with_the_token(tmp_path: Path) -> None:
    system = ActorSystem(f"sqlite:///{tmp_path}/trees.db", operations="127.0.0.1:0")
    async with port_of(system) as port:
        token = {"Authorization": f"Bearer {operator_token(system.store.secret)}"}
        for page in ({"Host": "evil.example"}, {"Origin": "http://evil.example"}):
            assert (await got(port, "/metrics", headers={**page, "Authorization": ""}))[0] == 401
            assert (await got(port, "/cluster/members", headers={**page, **token}))[0] == 200
            assert (await got(port, "/health/live", headers={**page, "Authorization": ""}))[0] == 200
        for wrong in ({"Authorization": ""}, {"Authorization": "Bearer x"}, {"Authorization": "Bearer "}):
            async with port.post("/cluster/drain", headers=wrong) as response:
                assert (response.status, response.headers["WWW-Authenticate"]) == (401, "Bearer")


@pytest.mark.thorough
async def test_beyond_this_machine_only_health_is_open(tmp_path: Path) -> None:
    system = ActorSystem(f"sqlite:///{tmp_path}/trees.db", operations="0.0.0.0:0")
    async with system:
        port = system.clustering.cluster.myself.labels["operations"].rpartition(":")[2]
        own = socket.gethostbyname(socket.gethostname())
        if own.startswith("127."):
            pytest.skip("platform: this machine has no address but loopback")
        async with aiohttp.ClientSession(base_url=f"http://{own}:{port}") as session:
            assert (await got(session, "/health/live"))[0] == 200
            assert (await got(session, "/cluster/members"))[0] == 401
            token = {"Authorization": f"Bearer {operator_token(system.store.secret)}"}
            assert (await got(session, "/cluster/members", headers=token))[0] == 200


async def test_a_sister_process_takes_a_free_port(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        async with port_of(ActorSystem(f"sqlite:///{tmp_path}/trees.db", operations=address)) as port:
            assert (await got(port, "/health/live"))[0] == 200
            assert str(port._base_url) != f"http://{address}/"


@pytest.mark.parametrize("loop_type", [asyncio.SelectorEventLoop, uvloop.Loop])
def test_a_port_that_another_node_takes_at_the_same_moment_is_replaced_by_a_free_one(loop_type) -> None:
    """Both can bind the port. Only the first can listen on it."""
    rival = socket.socket()
    rival.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    rival.bind(("127.0.0.1", 0))
    address = f"127.0.0.1:{rival.getsockname()[1]}"

    class Overtaken(loop_type):
        async def create_server(self, *arguments, start_serving=True, **options):
            server = await super().create_server(*arguments, start_serving=False, **options)
            rival.listen()
            if start_serving:
                await server.start_serving()
            return server

    async def main() -> None:
        async with port_of(ActorSystem("memory://", operations=address)) as port:
            assert str(port._base_url) != f"http://{address}/"
            assert (await got(port, "/health/live"))[0] == 200

    with rival, asyncio.Runner(loop_factory=Overtaken) as runner:
        runner.run(main())


async def test_it_is_there_only_where_it_is_asked_for(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with ActorSystem("memory://") as system:
        assert "operations" not in system.clustering.cluster.myself.labels
    monkeypatch.setenv("ACTORKIT_OPERATIONS", "127.0.0.1:0")
    async with port_of(ActorSystem("memory://")) as port:
        assert (await got(port, "/cluster/members"))[0] == 200
    with pytest.raises(ConfigurationError, match="must have the form host:port"):
        await ActorSystem("memory://", operations="nonsense").start()


SERVER = """
import asyncio
from actorkit import ActorSystem, run

async def main() -> None:
    async with ActorSystem("sqlite:///trees.db", operations="127.0.0.1:0") as system:
        print(system.clustering.cluster.myself.labels["operations"], system.store.secret.hex(), flush=True)
        try:
            await asyncio.sleep(60)
        finally:
            print("cleaned up")

async def started_elsewhere() -> None:
    system = ActorSystem("sqlite:///trees.db", operations="127.0.0.1:0")
    await asyncio.create_task(system.start())
    print(system.clustering.cluster.myself.labels["operations"], system.store.secret.hex(), flush=True)
    await asyncio.sleep(60)

{runs}
"""


@pytest.mark.heavy_cases("asyncio.run*")
@pytest.mark.parametrize("runs", ["run(main())", "asyncio.run(main())", "asyncio.run(started_elsewhere())"])
@pytest.mark.slow
async def test_draining_ends_the_process_with_status_0(tmp_path: Path, runs: str) -> None:
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", SERVER.format(runs=runs), cwd=tmp_path, stdout=asyncio.subprocess.PIPE
    )
    assert process.stdout is not None
    async with asyncio.timeout(60):
        address, secret = (await process.stdout.readline()).decode().split()
        token = {"Authorization": f"Bearer {operator_token(bytes.fromhex(secret))}"}
        async with (
            aiohttp.ClientSession() as session,
            session.post(f"http://{address}/cluster/drain", headers=token) as it,
        ):
            assert await it.json() == {"status": "leaving"}
        out, _ = await process.communicate()
    assert (process.returncode, out) == (0, b"cleaned up\n" if "main" in runs else b"")


@pytest.mark.parametrize(
    ("host", "origin", "foreign"),
    [
        ("127.0.0.1:9180", None, False),
        ("localhost", None, False),
        ("[::1]:9180", "http://[::1]:9180", False),
        ("", None, False),
        ("127.0.0.1:9180", "http://127.0.0.1:9180", False),
        ("127.0.0.1:9180", "http://127.0.0.1:8080", True),
        ("127.0.0.1:9180", "null", True),
        ("evil.example", None, True),
        ("127.0.0.1.evil.example:9180", None, True),
        ("192.168.1.7:9180", None, True),
        ("[::1", None, True),
        ("127.0.0.1:9180", "http://[::1", True),
    ],
)
def test_pages_of_other_sites_are_known_by_their_names(host: str, origin: str | None, foreign: bool) -> None:
    assert is_foreign_page(host, origin) == foreign


def test_a_token_may_be_of_any_bytes() -> None:
    assert is_token("bearer  abc", "abc")
    # As aiohttp gives what is no UTF-8.
    assert not is_token("Bearer \udcff", "abc")
