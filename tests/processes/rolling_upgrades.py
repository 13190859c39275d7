"""A cluster of processes whose nodes are replaced under load."""

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator, Iterable
from contextlib import asynccontextmanager
from random import Random
from typing import Any

import aiohttp

from actorkit.journal.urls import journal_from_url
from actorkit.persistence.declaration import entity_type_of
from actorkit.testing.checkers import read_contents
from tests.checkers.journal_audit import audit_journal
from tests.processes.callers import ATTEMPT_MAX_S, nothing_is_owed
from tests.processes.nodes import NodeProcess, Nodes
from tests.processes.purses import purse_of
from tests.support.waiting import until

CALLERS = 4
PURSES = [f"p{number}" for number in range(16)]
"""Of those that use what all releases have."""
CURIOUS = [f"c{number}" for number in range(12)]
"""These send what release 1 does not know."""


class Callers:
    """Clients that expect every call to be answered, and ask for everything twice, at any two nodes."""

    def __init__(self, nodes: Nodes) -> None:
        self.random = Random(1)
        self.answered = 0
        self.gifts: dict[str, int] = {}
        """All that were given, by id, and how much was in them."""
        self.failures: list[str] = []
        self._nodes = nodes
        self._keys = 0

    async def ask(self, node: NodeProcess, purse: str, name: str, *arguments: Any, key: str | None = None) -> Any:
        """The reply, or why there is none, as an error."""
        body = {"wallet": purse, "name": name, "arguments": arguments, "key": key}
        timeout = aiohttp.ClientTimeout(total=ATTEMPT_MAX_S)
        async with self._nodes.session.post(node.url, json=body, timeout=timeout) as response:
            answer = await response.json()
            return answer["reply"] if response.status == 200 else AssertionError(f"{response.status} {answer}")

    async def call(self, purse: str, name: str, *arguments: Any, key: str | None = None) -> Any:
        """The reply of any node that clients are sent to."""
        node = self.random.choice(self._nodes.serving)
        try:
            reply = await self.ask(node, purse, name, *arguments, key=key)
        except (aiohttp.ClientError, TimeoutError) as error:
            reply = error
        if isinstance(reply, Exception):
            self.failures.append(f"{node.name}: {name} of {purse}: {reply!r}")
        self.answered += 1
        return reply

    async def give(self, purse: str, to: str) -> None:
        """Gives something, and repeats that with its key."""
        self._keys += 1
        cents, later_s, key = self.random.randint(1, 9), self.random.choice((0, 0, 0.5)), f"k{self._keys}"
        gift = await self.call(purse, "give", to, cents, later_s, key=key)
        again = await self.call(purse, "give", to, cents, later_s, key=key)
        if gift != again:
            self.failures.append(f"{key}: {gift!r}, then {again!r}")
        self.gifts[gift] = cents

    @asynccontextmanager
    async def at_work(self) -> AsyncGenerator[None]:
        """Each ends what it has begun when the block is left."""
        stopping = asyncio.Event()

        async def go_on() -> None:
            while not stopping.is_set():
                await self.give(*self.random.choices(PURSES, k=2))
                await self.call(self.random.choice(PURSES), "balance")

        tasks = [asyncio.create_task(go_on()) for _ in range(CALLERS)]
        try:
            yield
        finally:
            stopping.set()
            await asyncio.gather(*tasks)

    async def progress(self, answers: int = 50) -> None:
        """Returns after so many more answers, none of which was a failure."""
        goal = self.answered + answers

        async def reached() -> bool:
            return self.answered >= goal

        await until(reached, f"{answers} more answers")
        assert self.failures == []


class Cluster:
    """Three nodes, each of which is stopped and started again with another release."""

    def __init__(self, nodes: Nodes) -> None:
        self.nodes = nodes
        self.callers = Callers(nodes)

    async def start(self) -> None:
        for node in self.nodes.all:
            await self.nodes.start(node, "--release", "1")
        await self.nodes.formed(self.nodes.all)

    async def replace(self, release: int, *nodes: NodeProcess) -> None:
        for node in nodes or self.nodes.all:
            # As whatever sends clients to nodes does it: they go elsewhere first.
            node.was_ready = False
            assert await node.terminate() == 0
            await self.nodes.start(node, "--release", str(release))
            await self.nodes.formed(self.nodes.all)
            await self.callers.progress()

    async def arrived(self) -> set[str]:
        return {gift for purse in PURSES for gift in await self.callers.call(purse, "gifts")}

    async def have_arrived(self, gifts: Iterable[str]) -> bool:
        return await self.arrived() >= {*gifts}


async def everything_was_done_once(nodes: Nodes, callers: Callers, *, versions: set[int]) -> None:
    store = journal_from_url(nodes.journal)
    await store.open(None)
    try:
        await until(lambda: nothing_is_owed(store), "all messages and reminders are handled")
        balances = [await callers.call(purse, "balance") for purse in [*PURSES, *CURIOUS]]
        assert sum(balances) == 0
        assert await nodes.stop_all() == [0] * len(nodes.all)
        contents = await read_contents(store)
    finally:
        await store.close()
    assert audit_journal(contents) == []
    records = [record for stream in contents.streams.values() for record in stream]
    assert {record.version for record in records if record.type == "gave"} == versions
    decode = entity_type_of(purse_of(3)).codec.decode
    events = [decode(record.type, record.version, record.payload) for record in records if record.type]
    for name, field in (("gave", "amount"), ("got", "cents")):
        done = [(event.gift, getattr(event, field)) for event in events if event.event_name == name]
        assert Counter(done) == Counter(callers.gifts.items())
