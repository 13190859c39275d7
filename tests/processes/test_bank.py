"""A bank with concurrent auditors on real nodes: transactions stay whole while nodes and the database fail.

``bank_node`` has the workload, and ``bank_books`` the checks. ``pytest -s`` shows the counts of each run.
"""

import asyncio
import os
import signal
import time
from collections import Counter
from contextlib import asynccontextmanager
from itertools import count
from random import Random

import pytest

from actorkit import ActorSystem
from actorkit.journal.tools.survey import survey
from tests.processes.bank_books import Books, Calls, faults_in
from tests.processes.bank_node import ACCOUNTS, OPENING, Account, Order, Outcome, Receipts, attempt, audit
from tests.processes.freezing import freeze
from tests.processes.nodes import processes
from tests.replication.pair import running_pair, sql
from tests.support.waiting import until

pytestmark = [
    pytest.mark.thorough,
    pytest.mark.skipif(os.name != "posix", reason="platform: suspends nodes by SIGSTOP"),
    pytest.mark.timeout(1800),
]

SHARDS = 16
PAUSE_S = 2.2
"""Longer than a holder waits for an answer, and shorter than the lease."""


class Bank:
    """Nodes under load, and the faults that befall them. Each fault returns when the bank works again."""

    def __init__(self, nodes, directory):
        self.nodes = nodes
        self.calls = Calls(directory)
        self.faults = Counter()
        self.trusted_after_s = 0.0
        self._files = {}
        self._lives = count()

    async def start(self, *nodes):
        for node in nodes:
            self._files[node] = self.calls.directory / f"{node.name}.{next(self._lives)}"
            await self.nodes.start(node, "--calls", str(self._files[node]))
        await self.works()

    async def works(self, *, without=None):
        """Wait until new transfers and audits succeed. An audit needs every account."""
        if without is None:
            await self.nodes.formed(self.nodes.running)
        since_s = time.monotonic()
        await until(lambda: self.calls.done_since(since_s) >= Counter(keyed=20, audit=2), "the bank works")

    async def hand_off(self, node):
        self.faults["hand-off"] += 1
        assert await node.terminate() == 0
        await self.works(without=node)
        await self.start(node)

    async def kill(self, node):
        self.faults["kill"] += 1
        await node.kill()
        await self.works(without=node)
        await self.start(node)

    async def kill_all(self, node):
        self.faults["kill all"] += 1
        await asyncio.gather(*(each.kill() for each in self.nodes.all))
        await self.start(*self.nodes.all)

    async def freeze(self, node):
        """Suspend a node until the others have taken its shards."""
        self.faults["freeze"] += 1
        await freeze(node.pid, self.nodes.journal)
        await self.works(without=node)
        node.send_signal(signal.SIGCONT)
        await self.works()

    async def pause(self, node):
        """Suspend a node at any point, even inside a write, for less than its lease."""
        self.faults["pause"] += 1
        node.send_signal(signal.SIGSTOP)
        await asyncio.sleep(PAUSE_S)
        node.send_signal(signal.SIGCONT)
        await self.works()

    async def fail_over(self, pair):
        self.faults["fail-over"] += 1
        await asyncio.to_thread(pair.primary.kill)
        assert await sql(pair.standby, "SELECT pg_promote()")
        await self.works()

    async def fail_over_and_lose_commits(self, pair):
        await asyncio.to_thread(pair.standby.stop)
        await self.works()
        del pair.standby.options["primary_conninfo"]
        await asyncio.to_thread(pair.standby.start)
        await self.fail_over(pair)
        self.trusted_after_s = time.monotonic()
        await self.works()

    async def check(self):
        """End the calls, retry the keyed orders that have no answer, and check everything. Return the books."""
        calls = self.calls
        for node in self.nodes.all:
            node.send_signal(signal.SIGUSR1)
        await until(lambda: calls.read() or calls.quiet >= set(self._files.values()), "the callers end")
        async with ActorSystem(self.nodes.journal, client=True, entities=[Account, Receipts]) as system:
            store = system.store

            async def answered(order):
                calls.outcomes[order.id].append(await attempt(system, order))
                return calls.answer(order)

            async def is_idle():
                due = await store.read_due(range(SHARDS), until_us=2**62, limit=1, skip=())
                promises = await store.read_promises(range(SHARDS), after=(-1, ""), limit=1)
                return not due.items and not promises

            for order in calls.orders.values():
                if order.kind == "keyed" and calls.answer(order) is None:
                    await until(lambda order=order: answered(order), f"{order} gets an answer")
            last = await until(lambda: answered(audit("last")), "the last audit")
            await until(is_idle, "all promises are stored, and all receipts delivered")
            books = await Books.read(store)
            assert (await survey(store, lambda *_: None)).faults == []
        del calls.outcomes["last"]
        assert faults_in(books, calls, trusted_after_s=self.trusted_after_s)[:10] == []
        assert last.replies == [(len(books.moves[id]), books.balances[id][-1]) for id in ACCOUNTS]
        assert await self.nodes.stop_all() == [0] * len(self.nodes.all)
        for node in self.nodes.all:
            assert [
                line for line in node.log.read_text().splitlines() if "critical" in line or "Traceback" in line
            ] == []
        print(f"\nfaults: {dict(self.faults)}\nattempts: {calls.counts()}\nreceipts: {books.receipts.total()}")
        return books


@asynccontextmanager
async def bank_of(size, directory, journal=None):
    names, program = [f"n{n}" for n in range(size)], ["tests.processes.bank_node"]
    (directory / "calls").mkdir()
    async with processes(directory, names, journal=journal, shards=SHARDS, program=program) as nodes:
        bank = Bank(nodes, directory / "calls")
        await bank.start(*nodes.all)
        yield bank


def url_of(pair):
    return f"postgresql:///postgres?host={pair.primary.directory},{pair.standby.directory}&user=postgres"


async def suffer(bank, rng, rounds):
    """Hand off each node's shards, which must fail no call. Then apply all faults of nodes, in random orders."""
    for node in bank.nodes.all:
        await bank.hand_off(node)
    assert bank.calls.errors() == []
    faults = [bank.kill, bank.kill, bank.kill_all, bank.freeze, bank.pause, bank.hand_off] * rounds
    for fault in rng.sample(faults, len(faults)):
        await fault(rng.choice(bank.nodes.all))


@pytest.mark.parametrize(
    ("stored", "audited", "fault"),
    [
        ("a0 a1", "a0 a1", None),
        ("a0", "a0", "stored as"),
        ("", "", "is_stored is False"),
        ("a0 a1", "a0", "the auditor saw"),
        ("a0 a1", "", "no serial order"),
    ],
)
def test_the_checks_find_a_half_or_lost_transfer_and_a_torn_or_stale_audit(tmp_path, stored, audited, fault):
    legs, calls = {"a0": -5, "a1": 5}, Calls(tmp_path)
    seen = [(1, OPENING + legs[id]) if id in audited.split() else (0, OPENING) for id in ACCOUNTS]
    calls.orders["t"] = Order("t", "keyed", list(legs.items()), "", 1.0)
    calls.outcomes["t"] = [Outcome("t", 2.0, "done", [(1, OPENING - 5), (1, OPENING + 5)])]
    calls.orders["a"] = Order("a", "audit", audit("a").legs, "", 3.0)
    calls.outcomes["a"] = [Outcome("a", 4.0, "done", seen)]
    books = Books({id: [("t", legs[id])] if id in stored.split() else [] for id in ACCOUNTS}, Counter())
    found = faults_in(books, calls, trusted_after_s=0.0)
    assert found == [] if fault is None else any(fault in each for each in found), found


@pytest.mark.long
async def test_the_bank_on_sqlite_survives_a_hand_off_a_kill_and_a_freeze(tmp_path):
    async with bank_of(2, tmp_path) as bank:
        await bank.hand_off(bank.nodes[0])
        assert bank.calls.errors() == []
        await bank.kill(bank.nodes[1])
        await bank.freeze(bank.nodes[0])
        await bank.check()


@pytest.mark.slow
@pytest.mark.verifies("P24")
async def test_the_bank_on_postgresql_survives_a_kill_and_a_fail_over(tmp_path):
    with running_pair() as pair:
        await pair.synchronous()
        async with bank_of(2, tmp_path, url_of(pair)) as bank:
            await bank.kill(bank.nodes[1])
            await bank.fail_over(pair)
            await bank.check()


@pytest.mark.long
async def test_the_bank_on_sqlite_survives_many_faults(tmp_path, sim_seed):
    async with bank_of(3, tmp_path) as bank:
        await suffer(bank, Random(sim_seed), rounds=2)
        await bank.check()


@pytest.mark.long
async def test_the_bank_on_postgresql_survives_many_faults(tmp_path, sim_seed):
    with running_pair() as pair:
        await pair.synchronous()
        async with bank_of(3, tmp_path, url_of(pair)) as bank:
            await suffer(bank, Random(sim_seed), rounds=2)
            await bank.fail_over(pair)
            await bank.check()


@pytest.mark.long
async def test_a_standby_that_lags_loses_only_whole_transfers(tmp_path):
    with running_pair() as pair:
        async with bank_of(3, tmp_path, url_of(pair)) as bank:
            await pair.replayed()
            await bank.fail_over_and_lose_commits(pair)
            books = await bank.check()
    answers = [(order, bank.calls.answer(order)) for order in bank.calls.orders.values() if order.kind == "keyed"]
    lost = [order for order, answer in answers if answer.end == "done" and order.id not in books.stored]
    print(f"lost: {len(lost)}")
    assert lost
