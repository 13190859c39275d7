"""Follows the runbook in docs/how-to/database-failover.md, by running its commands on three real servers."""

import asyncio
import json
import os
import pwd
import re
import subprocess
import sys
import tempfile
from contextlib import asynccontextmanager
from pathlib import Path

import asyncpg
import pytest

from actorkit import ActorSystem
from examples.wallet.domain import Wallet
from tests.replication.kit import USER, cli
from tests.support.postgres import programs_for
from tests.support.waiting import until

pytestmark = pytest.mark.slow

PAGE = (Path(__file__).parents[2] / "docs" / "how-to" / "database-failover.md").read_text()
PORTS = {"db-a": 5001, "db-b": 5002, "db-c": 5003}
"""These only name Unix sockets in the test's directory."""
WALLETS = 10


class Chain:
    def __init__(self, directory):
        self.directory = directory
        self.programs = programs_for(directory, USER)
        if USER:
            os.chown(directory, pwd.getpwnam(USER).pw_uid, -1)

    def url(self, server):
        return f"postgresql:///postgres?host={self.directory}&port={PORTS[server]}&user=postgres"

    def run(self, where, script):
        """Runs a shell script on a server, or "anywhere"."""
        environment = {
            **os.environ,
            "PATH": f"{self.programs}:{Path(sys.executable).parent}:{os.defpath}",
            "PGHOST": str(self.directory),
            "PGUSER": "postgres",
            **{server[-1].upper(): self.url(server) for server in PORTS},
        }
        if where in PORTS:
            environment |= {"PGDATA": str(self.directory / where), "PGPORT": str(PORTS[where])}
        script = re.sub(r"host=(db-.)", lambda host: f"host={self.directory} port={PORTS[host[1]]}", script)
        # A file, not a pipe: the servers inherit it.
        with (self.directory / "log").open("ab") as log:
            options = {"env": environment, "cwd": self.directory, "user": USER if where in PORTS else None}
            status = subprocess.call(["sh", "-euc", script], stdout=log, stderr=log, timeout=100, **options)
        assert status == 0, f"{script}\n{(self.directory / 'log').read_text()[-4000:]}"

    async def follow(self, heading, blocks=slice(None)):
        section = PAGE.split(f"\n### {heading}\n")[1].split("\n### ")[0]
        steps = re.findall(r"^```sh\n# (?:on )?(\S+)\n(.*?)^```$", section, re.MULTILINE | re.DOTALL)
        assert len(steps) == section.count("```sh")
        for where, script in steps[blocks]:
            await asyncio.to_thread(self.run, where, script)

    async def value(self, server, query):
        connection = await asyncpg.connect(self.url(server))
        try:
            return await connection.fetchval(query)
        finally:
            await connection.close()

    async def replicated(self, primary, replica):
        async def no_lag():
            return (await cli("journal", "lag", self.url(primary), self.url(replica), "--max-s", "0")).exit_code == 0

        await until(no_lag)

    @asynccontextmanager
    async def node(self, server):
        async with ActorSystem(self.url(server), shards=8, entities=[Wallet]) as system:
            await system.served()
            yield system


@pytest.fixture
def chain():
    with tempfile.TemporaryDirectory(prefix="actorkit-chain-", ignore_cleanup_errors=True) as directory:
        chain = Chain(Path(directory))
        # A short retry interval and small WAL segments only make the test quicker.
        settings = f"listen_addresses = ''\nunix_socket_directories = '{directory}'\nwal_retrieve_retry_interval = 100"
        try:
            chain.run(
                "db-a",
                "initdb -U postgres -A trust -E UTF8 --no-locale --no-sync --wal-segsize=1\n"
                f'echo "{settings}" >> "$PGDATA/postgresql.conf"\npg_ctl start',
            )
            yield chain
        finally:
            for server in PORTS:
                chain.run(server, "pg_ctl stop --mode=immediate || true")


async def deposit(system, numbers):
    """Deposit n has the key "d<n>" and puts n cents into one of the wallets."""
    for n in numbers:
        await system.get(Wallet, f"w{n % WALLETS}").deposit.options(idempotency_key=f"d{n}")(n)


async def total(system):
    return sum([(await system.get(Wallet, f"w{n}").account()).balance for n in range(WALLETS)])


async def serve(chain, primary, tail, first, last):
    """The primary has deposits 1 to ``first - 1`` and takes more, and those reach the end of the chain."""
    async with chain.node(primary) as system:
        assert await total(system) == sum(range(first))
        await deposit(system, range(first, last + 1))
    await chain.replicated(primary, tail)


@pytest.mark.timeout(300)
async def test_switch_over_fail_over_and_fail_back_along_a_chain_of_three(chain):
    async with chain.node("db-a") as system:
        await deposit(system, range(1, 11))
    await chain.follow("Set up")
    await serve(chain, "db-a", "db-c", 11, 20)

    await chain.follow("Switch over")
    await serve(chain, "db-b", "db-a", 21, 30)
    await chain.follow("Fail back")
    await serve(chain, "db-a", "db-c", 31, 40)

    # The link between the regions breaks, 100 more commands are acknowledged, and then the primary crashes.
    await chain.value("db-b", "ALTER SYSTEM SET primary_conninfo = ''")
    await chain.value("db-b", "SELECT pg_reload_conf()")
    await until(lambda: chain.value("db-a", "SELECT count(*) = 0 FROM pg_stat_replication"))
    async with chain.node("db-a") as system:
        await deposit(system, range(41, 141))
    lag = await cli("journal", "lag", chain.url("db-a"), chain.url("db-b"), "--json")
    assert json.loads(lag.stdout)["records"] == 100
    chain.run("db-a", "pg_ctl stop --mode=immediate")

    await chain.follow("Fail over", slice(1))
    async with chain.node("db-b") as system:
        assert await total(system) == sum(range(41))
        # These take the positions of some lost records.
        await deposit(system, range(141, 171))
        await chain.follow("Fail over", slice(1, None))
        lost = [json.loads(line) for line in (chain.directory / "lost.jsonl").read_text().splitlines()]
        assert sorted((each["fields"]["cents"], each["entity"], each["by"], each["key"]) for each in lost) == [
            (n, f"wallet/w{n % WALLETS}", "deposit", f"d{n}") for n in range(41, 141)
        ]
        # Clients repeat everything, lost or not, and each deposit acts once.
        await deposit(system, range(1, 171))
    await serve(chain, "db-b", "db-a", 171, 180)

    await chain.follow("Fail back")
    await serve(chain, "db-a", "db-c", 181, 190)
    verified = await cli("journal", "verify", f"{chain.url('db-c')}&read_only=true")
    assert verified.stdout.startswith("Checked 190 records")
