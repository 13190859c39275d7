"""Three nodes as on three machines, their database on two more, and what befalls machines; then the verdict.

``python -m tests.processes.machines``, within a network namespace of its own. The database has a synchronous standby,
and the journal's URL names both. While callers book, a node is killed, two nodes lose their way to each other, one its
way to the database, and the machine of the primary is gone without a word. The standby is promoted; then the old
primary comes back and takes itself for the only one. Ends with 1 where anything is wrong.
"""

import asyncio
import sys
import tempfile
from collections.abc import AsyncIterator, Sequence
from contextlib import ExitStack, asynccontextmanager
from functools import partial
from pathlib import Path

import asyncpg

from tests.processes.links import Place, Way
from tests.processes.namespaces import Namespaces
from tests.processes.story import Story, cluster
from tests.support.postgres import PostgresServer
from tests.support.waiting import until

SERVED_MAX_S = 15.0
"""Three times what is promised: machines of a test service are slow, and do other things meanwhile."""
DATABASES = ("db1", "db2")


class Machines(Namespaces):
    """Namespaces of nodes, and two more, in which a primary and its synchronous standby run."""

    def __init__(self) -> None:
        super().__init__()
        self.servers: dict[str, PostgresServer] = {}

    @asynccontextmanager
    async def opened(self, directory: Path, names: Sequence[str]) -> AsyncIterator[dict[str, Place]]:
        with ExitStack() as stack:
            async with super().opened(directory, [*names, *DATABASES]) as places:
                for name in DATABASES:
                    place = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="actorkit-machine-")))
                    server = PostgresServer(place, copy_of=self.servers.get("db1"))
                    server.entered = places[name].command
                    server.options = {"listen_addresses": places[name].http.partition(":")[0]}
                    self.servers[name] = server
                    if name == "db1":
                        with (server.data / "pg_hba.conf").open("a") as rules:
                            rules.write("host all,replication all 10.77.0.0/16 trust\n")
                primary, standby = self.servers.values()
                standby.options["primary_conninfo"] = f"host={primary.options['listen_addresses']} user=postgres"
                primary.options["synchronous_standby_names"] = "*"
                try:
                    await asyncio.gather(*(asyncio.to_thread(server.start) for server in (primary, standby)))
                    yield {name: places[name] for name in names}
                finally:
                    for server in self.servers.values():
                        server.stop()

    @asynccontextmanager
    async def apart(self, one: str, others: Sequence[str]) -> AsyncIterator[None]:
        """One of them and these others hear nothing of each other."""
        ways: list[Way] = [way for other in others for way in ((one, other), (other, one))]
        for way in ways:
            await self.cut(way)
        try:
            yield
        finally:
            for way in ways:
                await self.mend(way)


async def promote(server: PostgresServer) -> None:
    connection = await asyncpg.connect(server.url)
    assert await connection.fetchval("SELECT pg_promote()")
    await connection.close()


async def one_is_out(story: Story) -> bool:
    """Whether a node says that it is not ready, as whoever sends clients to nodes sees."""
    for node in story.nodes.all:
        node.was_ready = await story.nodes.get(node, "/health/ready") is not None
    return not all(node.was_ready for node in story.nodes.all)


async def happen(story: Story, machines: Machines) -> AsyncIterator[str]:
    """One thing after the other; each time all shards have to be served."""
    nodes = story.nodes
    n1, n2, _ = nodes.all
    primary, standby = machines.servers.values()

    await n1.kill()
    yield "n1 was killed"
    await nodes.start(n1)
    await nodes.formed(nodes.all)

    async with machines.apart("n1", ["n2"]):
        await until(partial(one_is_out, story), "one of them has gone")
        yield "n1 and n2 do not reach each other"
    await nodes.formed(nodes.all)

    async with machines.apart("n3", DATABASES):
        await until(partial(one_is_out, story), "n3 says that it is not ready")
        yield "n3 does not reach the database"
    await nodes.formed(nodes.all)

    async with machines.apart("db1", ["n1", "n2", "n3", "db2"]):
        await asyncio.to_thread(primary.kill)
        await promote(standby)
        yield "the primary's machine is gone, and the standby was promoted"
    await asyncio.to_thread(primary.start)
    await n2.kill()
    await nodes.start(n2)
    yield "the old primary is back, and n2 was started again"
    await nodes.formed(nodes.all)


async def main() -> int:
    found: list[str] = []
    machines = Machines()
    journal = "postgresql://postgres@10.77.4.2,10.77.5.2/postgres"
    with tempfile.TemporaryDirectory() as directory:
        async with cluster(Path(directory), links=machines, journal=journal) as story:
            async with story.load(loyal=True):
                await story.progress(50)
                async for what in happen(story, machines):
                    took_s = await story.served_again_s()
                    print(f"{what}: served again after {took_s:.2f} s", flush=True)
                    if took_s > SERVED_MAX_S:
                        found.append(f"{what}: served again after {took_s:.2f} s only")
                    await story.progress(50)
            await until(lambda: story.shows_the_same_everywhere(story.nodes.all), "all read models show the same")
            found += await story.wrong()
            found += [f"a defect was met: {failure}" for failure in story.failures if " 500 " in failure]
    for finding in found:
        print(f"found: {finding}")
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
