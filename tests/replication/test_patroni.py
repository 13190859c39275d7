"""The configuration in deploy/patroni loses its leader while the wallet moves money."""

import asyncio
import time
from collections import Counter
from itertools import count
from random import Random

import asyncpg
import pytest

from tests.replication.kit import cli
from tests.replication.patroni import running_cluster
from tests.support.waiting import until
from tests.wallet.nodes import node

pytestmark = pytest.mark.long

WALLETS = [f"w{number}" for number in range(10)]
DEPOSIT = 10_000
CLIENTS = 8
PATIENCE_S = 180


class Clients:
    """Transfers money through the given nodes, and remembers every acknowledged transfer."""

    def __init__(self, nodes):
        self.balances = Counter(dict.fromkeys(WALLETS, DEPOSIT))
        self.acknowledged = 0
        self.longest_pause_s = 0.0
        self._last_s = time.monotonic()
        self._ids = count()
        self._stopping = False
        self._tasks = [asyncio.create_task(self._run(nodes[n % len(nodes)], Random(n))) for n in range(CLIENTS)]

    async def _run(self, client, random):
        while not self._stopping:
            (payer, payee), amount = random.sample(WALLETS, 2), random.randint(1, 9)
            way = random.choice(["tcc", "saga"])
            answer = await client.transfer(f"t{next(self._ids)}", payer, payee, str(amount), way=way)
            assert answer.status == 200, answer
            self.balances.update({payer: -amount, payee: amount})
            self.acknowledged += 1
            self.longest_pause_s = max(self.longest_pause_s, time.monotonic() - self._last_s)
            self._last_s = time.monotonic()

    async def progress(self, after):
        goal = self.acknowledged + 100
        await until(lambda: self.acknowledged >= goal or any(task.done() for task in self._tasks), within_s=PATIENCE_S)
        print(f"{after}: longest pause {self.longest_pause_s:.1f} s, {self.acknowledged} transfers so far")
        self.longest_pause_s = 0.0

    async def stop(self):
        self._stopping = True
        async with asyncio.timeout(PATIENCE_S):
            await asyncio.gather(*self._tasks)


async def healthy(cluster):
    """Waits for one leader with two standbys in the quorum, and returns the leader."""

    async def leader():
        return len(await cluster.with_role("quorum")) == 2 and await cluster.with_role("primary")

    (found,) = await until(leader, within_s=PATIENCE_S)
    return found


async def replaced(cluster, leader):
    async def another():
        return set(await cluster.with_role("primary")) - {leader}

    await until(another, within_s=PATIENCE_S)


@pytest.mark.timeout(1200)
async def test_no_acknowledged_transfer_is_lost_when_the_leader_is_killed_frozen_or_switched():
    with running_cluster() as cluster:
        leader = await healthy(cluster)
        admin = await asyncpg.connect(cluster.url(), target_session_attrs="primary")
        await admin.execute(f"CREATE ROLE wallet LOGIN PASSWORD '{cluster.password}' IN ROLE pg_read_all_stats")
        await admin.execute("CREATE DATABASE wallet OWNER wallet")
        await admin.close()
        url = cluster.url("wallet", "wallet")
        for arguments in (["init", url], ["require", "--standby", url], ["check", url]):
            result = await cli("journal", *arguments)
            assert result.exit_code == 0, result.output

        async with node(url, "n1") as first, node(url, "n2") as second:
            for wallet in WALLETS:
                await first.deposit("d", wallet, str(DEPOSIT))
            clients = Clients([first, second])
            await clients.progress("start")

            leader.kill()
            await replaced(cluster, leader)
            await clients.progress("leader killed")
            leader.start()

            leader = await healthy(cluster)
            leader.freeze()
            await replaced(cluster, leader)
            await clients.progress("leader frozen")
            leader.thaw()

            leader = await healthy(cluster)
            await clients.progress("former leader thawed")
            await cluster.switch_over(leader)
            await replaced(cluster, leader)
            await clients.progress("switch-over")

            leader = await healthy(cluster)
            next(server for server in cluster.servers if server is not leader).kill()
            await clients.progress("standby killed")
            await clients.stop()

        # A new node has nothing in memory, so it answers from the journal alone.
        async with node(url, "n3") as fresh:
            assert {wallet: await fresh.balance(wallet) for wallet in WALLETS} == {
                wallet: f"{balance}.00" for wallet, balance in clients.balances.items()
            }
            total = f"{DEPOSIT * len(WALLETS)}.00"
            audit = (await fresh.get("/audit")).body
            assert audit == {"deposited": total, "in_wallets": total, "in_transfers": "0.00", "missing": "0.00"}
            phases = (await fresh.get("/transfers")).body["phases"]
            assert {phase: number for phase, number in phases.items() if number} == {"done": clients.acknowledged}
        assert (await cli("journal", "verify", url)).exit_code == 0
