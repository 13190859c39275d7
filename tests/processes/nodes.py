"""Nodes of the capacity service as processes of this machine, which can be killed, paused and told to leave."""

import asyncio
import os
import signal
import sys
from collections.abc import AsyncGenerator, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp

from actorkit.journal.urls import journal_from_url
from actorkit.operations.access import operator_token
from tests.processes.links import Links, Loopback, Place
from tests.support.waiting import until

PROJECT = Path(__file__).parent.parent.parent
START_MAX_S = 60.0
"""For all that is not measured: a machine that does much else may take long."""
CAPACITY_SERVICE = ("examples.capacity_service", "node")


class NodeProcess:
    """One node, through as many lives as it is given, on the same ports."""

    def __init__(self, name: str, directory: Path, place: Place, program: Sequence[str]) -> None:
        """``program``: a module and its first arguments; it understands those of a node of the capacity service."""
        self.name = name
        self._program = program
        self.place = place
        self.url = f"http://{place.http}"
        self.log = directory / f"{name}.log"
        self.was_ready = False
        """Whether it has said in this life that it is ready: from then on clients are sent to it, until it ends."""
        self.release: Path | None = None
        """An unpacked release whose ``actorkit`` the next start runs, instead of the working tree's."""
        self._process: asyncio.subprocess.Process | None = None

    @property
    def running(self) -> bool:
        return self._process is not None and self._process.returncode is None

    @property
    def pid(self) -> int:
        assert self._process is not None
        return self._process.pid

    async def start(self, *arguments: str) -> None:
        """Returns at once."""
        assert not self.running
        self.was_ready = False
        environment = {name: value for name, value in os.environ.items() if not name.startswith("ACTORKIT_")}
        # As on a machine of its own: on PostgreSQL, the other nodes must wait for the lease of a killed node.
        environment["ACTORKIT_LOCK_DIRECTORY"] = str(self.log.with_suffix(".locks"))
        environment["ACTORKIT_HTTP_ACCESS"] = "proxy"  # In a network namespace, its address is not loopback.
        source = self.release or PROJECT
        with self.log.open("ab") as log:
            self._process = await asyncio.create_subprocess_exec(
                *self.place.command,
                *(sys.executable, "-m", *self._program, "--name", self.name),
                *("--http", self.place.http, "--remoting", self.place.remoting, *self.place.arguments, *arguments),
                cwd=source,
                env={**environment, "PYTHONPATH": str(source), "ACTORKIT_OPERATIONS": self.place.operations},
                stdout=log,
                stderr=log,
            )

    def send_signal(self, number: int) -> None:
        assert self._process is not None
        self._process.send_signal(number)

    async def ended(self) -> int:
        """The status with which it ends."""
        assert self._process is not None
        async with asyncio.timeout(START_MAX_S):
            return await self._process.wait()

    async def kill(self) -> None:
        self.send_signal(signal.SIGKILL)
        await self.ended()

    async def terminate(self) -> int:
        self.send_signal(signal.SIGTERM)
        return await self.ended()


class Nodes:
    """Nodes that share a journal, and so are one cluster."""

    def __init__(
        self,
        directory: Path,
        session: aiohttp.ClientSession,
        places: Mapping[str, Place],
        *,
        journal: str,
        shards: int,
        program: Sequence[str] = CAPACITY_SERVICE,
    ) -> None:
        self.session = session
        self.shards = shards
        self.journal = journal
        self._headers: dict[str, str] = {}
        self.all = [NodeProcess(name, directory, place, program) for name, place in places.items()]

    def __getitem__(self, index: int) -> NodeProcess:
        return self.all[index]

    @property
    def running(self) -> list[NodeProcess]:
        return [node for node in self.all if node.running]

    @property
    def serving(self) -> list[NodeProcess]:
        """Those that clients are sent to."""
        return [node for node in self.running if node.was_ready] or self.running

    async def start(self, node: NodeProcess, *more: str) -> None:
        await node.start("--journal", self.journal, "--shards", str(self.shards), *more)

    async def start_all(self) -> None:
        for node in self.all:
            await self.start(node)
        await self.formed(self.all)

    async def formed(self, nodes: Iterable[NodeProcess], *, within_s: float = START_MAX_S) -> None:
        """Returns when these nodes are all members of one cluster, say so, and are ready."""
        expected = list(nodes)

        async def as_one() -> bool:
            for node in expected:
                assert node.running, f"{node.name} has ended"
            return await self._are_one(expected)

        names = ", ".join(sorted(node.name for node in expected))
        await until(as_one, f"{names} form one cluster", within_s=within_s)

    async def unreachable(self, node: NodeProcess) -> bool:
        """Whether all other nodes say that they do not reach this one, or that it is no member any more."""
        for other in self.all:
            if other is not node:
                standing = {member["name"]: member["status"] for member in await self._members(other)}
                if not standing or standing.get(node.name) not in ("unreachable", None):
                    return False
        return True

    async def _are_one(self, nodes: Sequence[NodeProcess]) -> bool:
        expected = {node.name for node in nodes}
        views: list[list[Any]] = []
        for node in nodes:
            if await self.get(node, "/health/ready") is None:
                return False
            node.was_ready = True
            views.append(await self._members(node))
        return all(view == views[0] for view in views) and {
            member["name"] for member in views[0] if member["status"] == "up"
        } == expected == {member["name"] for member in views[0]}

    async def _members(self, node: NodeProcess) -> list[Any]:
        """Those that a node knows; none where it does not answer."""
        answer = await self.get(node, "/cluster/members")
        return [] if answer is None else list(answer["members"])

    async def get(self, node: NodeProcess, path: str) -> Any:
        """The body of a 200 answer of the operations port; ``None`` for every other one, and where there is none."""
        url, timeout = f"http://{node.place.operations}{path}", aiohttp.ClientTimeout(total=5)
        try:
            async with self.session.get(url, timeout=timeout, headers=self._headers) as response:
                if response.status == 401 and not self._headers:
                    self._headers["Authorization"] = f"Bearer {await self._token()}"
                    return await self.get(node, path)
                return await response.json() if response.status == 200 else None
        except aiohttp.ClientError, TimeoutError, OSError:
            return None

    async def _token(self) -> str:
        store = journal_from_url(self.journal)
        await store.open(None)
        try:
            return operator_token(store.secret)
        finally:
            await store.close()

    async def owner_of(self, shard: int) -> str:
        """The name of the node that has the shard's lease."""
        for node in self.running:
            answer = await self.get(node, "/cluster/shards")
            if answer is not None:
                return str(answer["shards"][shard]["owner"]).partition("#")[0]
        raise AssertionError("no node says who owns which shard")

    async def stop_all(self) -> list[int]:
        """The statuses with which they end, all of them told at the same time."""
        running = self.running
        for node in running:
            node.send_signal(signal.SIGTERM)
        return list(await asyncio.gather(*(node.ended() for node in running)))


@asynccontextmanager
async def processes(
    directory: Path,
    names: Iterable[str],
    *,
    journal: str | None = None,
    shards: int = 16,
    links: Links | None = None,
    program: Sequence[str] = CAPACITY_SERVICE,
) -> AsyncGenerator[Nodes]:
    """Nodes that are killed in the end; their logs are shown where the block fails. No ``links``: loopback; no
    ``journal``: a file in the directory."""
    async with (
        (links or Loopback()).opened(directory, list(names)) as places,
        # Clients of a real service connect from many machines, so that a closed connection takes no other one with it.
        aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as session,
    ):
        journal = journal or f"sqlite:///{directory}/capacity.db"
        nodes = Nodes(directory, session, places, journal=journal, shards=shards, program=program)
        try:
            yield nodes
        except BaseException:
            for node in nodes.all:
                if node.log.exists():
                    print(f"---- {node.name} {node.place.http} {node.place.advertised}\n{node.log.read_text()[-6000:]}")
            raise
        finally:
            # No wait between the signals: a node could exit meanwhile, and a signal to it would then raise.
            running = nodes.running
            for node in running:
                node.send_signal(signal.SIGKILL)
            for node in running:
                await node.ended()
