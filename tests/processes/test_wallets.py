"""Wallets send money to each other while their nodes are killed: not a cent is lost, and none is made.

A long run, in which worse happens to a cluster, too::

    WALLETS_KILLS=200 WALLETS_FAULTS=kill,kill-all,pause,leave pytest tests/processes -k make_money --timeout 7200
"""

import asyncio
import os
import signal
import time
from collections import Counter
from collections.abc import AsyncGenerator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random
from typing import Any

import aiohttp
import pytest

from actorkit.journal.protocols import Store
from actorkit.journal.urls import journal_from_url
from actorkit.persistence.declaration import entity_type_of
from actorkit.testing.checkers import Outcome, Recorder, read_contents
from tests.checkers.journal_audit import audit_journal, check_acknowledged, check_snapshots
from tests.processes.callers import ATTEMPT_MAX_S, nothing_is_owed, now_us
from tests.processes.links import Links
from tests.processes.nodes import NodeProcess, Nodes, processes
from tests.processes.proxies import Proxies
from tests.processes.wallets import AT_FIRST, Gave, Got, Held, Released, Thanked, Wallet
from tests.support.waiting import until

KILLS = int(os.environ.get("WALLETS_KILLS", "2"))
SEED = int(os.environ.get("WALLETS_SEED", "1"))
FAULTS = os.environ.get("WALLETS_FAULTS", "kill").split(",")
CALLERS = 8
WALLETS = [f"w{number}" for number in range(24)]
LATER_MAX_S = 2.0
"""Less than it takes until a killed node serves again, so that much falls due while nobody is there."""

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(os.name != "posix", reason="platform: needs kill -9"),
    pytest.mark.timeout(120 + 30 * KILLS),
]


class Callers:
    """Clients that use wallets through all nodes, each command under a key, until it has a final answer."""

    def __init__(self, nodes: Nodes, random: Random) -> None:
        self.random = random
        self.recorder = Recorder()
        self.answered = 0
        self._nodes = nodes
        self._keys = 0
        self._stopping = False

    async def attempt(self, wallet: str, name: str, arguments: list[Any], key: str | None) -> tuple[bool, Any]:
        """Whether there is a final answer, and which."""
        recorder, node = self.recorder, self.random.choice(self._nodes.serving or self._nodes.all)
        number = recorder.invoke("caller", f"wallet/{wallet}", name, arguments, at_us=now_us(), key=key)
        body = {"wallet": wallet, "name": name, "arguments": arguments, "key": key}
        timeout = aiohttp.ClientTimeout(total=ATTEMPT_MAX_S)
        try:
            async with self._nodes.session.post(node.url, json=body, timeout=timeout) as response:
                status, told = response.status, await response.json()
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            recorder.unknown(number, repr(error), at_us=now_us())
            return False, None
        if status == 200:
            recorder.replied(number, told["reply"], at_us=now_us())
        elif status == 409:
            recorder.rejected(number, told["code"], {}, at_us=now_us())
        elif status == 503:
            recorder.not_executed(number, told["why"], at_us=now_us())
        else:
            recorder.unknown(number, str(told), at_us=now_us())
        return status in (200, 409), told.get("reply")

    async def call(self, wallet: str, name: str, *arguments: Any) -> Any:
        """The reply; ``None`` where it was refused."""
        self._keys += 1
        key = None if name == "balance" else f"k{self._keys}"
        async with asyncio.timeout(60):
            while True:
                is_final, reply = await self.attempt(wallet, name, list(arguments), key)
                if is_final:
                    self.answered += 1
                    return reply
                await asyncio.sleep(self.random.uniform(0.02, 0.1))

    async def _go_on(self) -> None:
        random = self.random
        while not self._stopping:
            wallet, cents = self._some_wallet(), random.randint(1, AT_FIRST // 5)
            later_s = random.choice((0.0, random.uniform(0, LATER_MAX_S)))
            if random.random() < 0.75:
                await self.call(wallet, "give", self._some_wallet(), cents, later_s if random.random() < 0.2 else 0)
                continue
            hold = await self.call(wallet, "hold", cents, later_s)
            if hold is not None and random.random() < 0.5:
                await self.call(wallet, "release", hold)

    def _some_wallet(self) -> str:
        """The first ones more often, so that much waits between them while one is not there."""
        return WALLETS[int(len(WALLETS) * self.random.random() ** 3)]

    @asynccontextmanager
    async def at_work(self) -> AsyncGenerator[None]:
        """Each ends what it has begun when the block is left."""
        tasks = [asyncio.create_task(self._go_on()) for _ in range(CALLERS)]
        try:
            yield
        finally:
            self._stopping = True
            await asyncio.gather(*tasks)

    async def progress(self, answers: int) -> None:
        """Returns after so many more answers."""
        goal = self.answered + answers

        async def reached() -> bool:
            return self.answered >= goal

        await until(reached, f"{answers} more answers")


@pytest.mark.heavy
@pytest.mark.long_cases("single")
@pytest.mark.verifies("P14", "repeated `kill -9` under load")
@pytest.mark.parametrize("count", [1, 3], ids=["single", "cluster"])
async def test_kills_neither_lose_nor_make_money(tmp_path: Path, count: int) -> None:
    random = Random(SEED)
    print(f"WALLETS_SEED={SEED}")
    names = [f"n{number}" for number in range(1, count + 1)]
    links = Proxies()
    async with processes(tmp_path, names, links=links, program=["tests.processes.wallets"]) as nodes:
        await nodes.start_all()
        callers = Callers(nodes, random)
        async with callers.at_work():
            for _ in range(KILLS):
                await callers.progress(random.randint(0, 1000))
                node = random.choice(nodes.all)
                await befall(random.choice(FAULTS), node, nodes, links, random)
                await nodes.formed(nodes.all)
            await callers.progress(50)
        store = journal_from_url(nodes.journal)
        await store.open(None)
        try:
            began_s = time.monotonic()
            await until(lambda: nothing_is_owed(store), "all messages and reminders are handled")
            print(f"{callers.answered} answers; settled after {time.monotonic() - began_s:.2f} s")
            balances = [await callers.call(wallet, "balance") for wallet in WALLETS]
            assert sum(balances) == AT_FIRST * len(WALLETS)
            assert set(await nodes.stop_all()) == {0}
            assert await wrong(store, callers.recorder) == []
        finally:
            await store.close()


async def befall(fault: str, node: NodeProcess, nodes: Nodes, links: Links, random: Random) -> None:
    """Something bad happens to a node, or to all; those that have ended are started again."""
    print(f"{fault} {node.name}", flush=True)
    # What is tested is the time itself: shorter and longer than leases.
    lasts_s = random.uniform(0.5, 8.0)
    if fault in links.faults:
        async with links.faults[fault](node.name, [each.name for each in nodes.all if each is not node], random):
            await asyncio.sleep(lasts_s)
        return
    if fault == "pause":
        node.send_signal(signal.SIGSTOP)
        node.was_ready = False
        await asyncio.sleep(lasts_s)
        node.send_signal(signal.SIGCONT)
        return
    ending = nodes.all if fault == "kill-all" else [node]
    for each in ending:
        if fault == "leave":
            assert await each.terminate() == 0
        else:
            await each.kill()
    for each in ending:
        await nodes.start(each)


async def wrong(store: Store, recorder: Recorder) -> list[str]:
    """Everything that the journal has otherwise than callers were told, or than it has to be."""
    contents, history, wallet = await read_contents(store), recorder.history(), entity_type_of(Wallet)
    violations = [
        *audit_journal(contents),
        *check_acknowledged(contents, history),
        *check_snapshots(contents, [wallet]),
    ]
    events = {
        stream.partition("/")[2]: [wallet.codec.decode(each.type, each.version, each.payload) for each in records]
        for stream, records in contents.streams.items()
    }
    told = {
        name: {each.value for each in history.operations if each.name == name and each.outcome is Outcome.REPLIED}
        for name in ("give", "hold")
    }
    refused = await store.read_rejected(after=0, limit=100)
    return [
        *(f"{violation.subject}: {violation.what}" for violation in violations),
        *(f"refused: {each}" for each in refused),
        *acted_otherwise(events, told["give"], told["hold"]),
    ]


def acted_otherwise(events: dict[str, list[Any]], gifts: set[str], holds: set[str]) -> Iterator[str]:
    """What was not done once, or not in its order; ``gifts`` and ``holds`` are those that callers were told of."""
    ids: dict[type[Any], list[str]] = {Gave: [], Got: [], Thanked: [], Held: [], Released: []}
    given: dict[tuple[str, str], list[tuple[str, int]]] = {}
    got: dict[tuple[str, str], list[tuple[str, int]]] = {}
    later: set[str] = set()
    for wallet, made in events.items():
        for event in made:
            ids[type(event)].append(event.hold if isinstance(event, Held | Released) else event.gift)
            if isinstance(event, Gave):
                given.setdefault((wallet, event.to), []).append((event.gift, event.cents))
                later |= {event.gift} if event.later else set()
            elif isinstance(event, Got):
                got.setdefault((event.giver, wallet), []).append((event.gift, event.cents))
    for kind, found in ids.items():
        expected, counts = holds if kind in (Held, Released) else gifts, Counter(found)
        for id in expected | counts.keys():
            if counts[id] != (id in expected):
                yield f"{kind.__name__} {id}: {counts[id]} times, and a caller was told {int(id in expected)} times"
    for giver, receiver in given.keys() | got.keys():
        sent, arrived = given.get((giver, receiver), []), got.get((giver, receiver), [])
        if [gift for gift in sent if gift[0] not in later] != [gift for gift in arrived if gift[0] not in later]:
            yield f"what {giver} gave {receiver} has not arrived as it was, in its order"
