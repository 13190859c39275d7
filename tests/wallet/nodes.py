"""Nodes of the wallet as processes, one of which kills itself after a certain append."""

import asyncio
import os
import signal
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from multiprocessing import get_context
from multiprocessing.connection import Connection
from typing import Any, Final, NamedTuple, cast

import aiohttp
from aiohttp import web

from actorkit import ActorSystem, SystemSettings
from actorkit.cluster.settings import ClusterSettings
from actorkit.journal.protocols import Append, Store
from actorkit.journal.records import AppendResult
from actorkit.journal.urls import journal_from_url
from examples.wallet.domain import Wallet
from examples.wallet.http import application
from tests.support.tuning import tuned

__all__ = ["Answer", "Node", "node"]

START_MAX_S: Final = 60
SETTINGS: Final = SystemSettings(cluster=tuned(ClusterSettings, lease_s=1.5, announce_s=0.3))
"""On PostgreSQL a process that was killed is missed after so long."""

_processes = get_context("forkserver")
_processes.set_forkserver_preload([__name__])


def mortal(journal: Any, commits: int) -> Store:
    """The journal; its process is gone as soon as so many commits are stored, from the first transfer on."""
    store, left, has_begun = journal.append, commits, False

    async def append(batch: Sequence[Append]) -> list[AppendResult]:
        nonlocal left, has_begun
        results: list[AppendResult] = await store(batch)
        has_begun |= any(append.stream.startswith("wallet-transfer/") or append.promises for append in batch)
        if has_begun:
            left -= 1
            if not left:
                os.kill(os.getpid(), signal.SIGKILL)
        return results

    journal.append = append
    return cast("Store", journal)


class Answer(NamedTuple):
    status: int
    body: Any


class Node:
    """A client of one node."""

    def __init__(self, process: Any, port: int, session: aiohttp.ClientSession) -> None:
        self.process = process
        self.base = f"http://127.0.0.1:{port}"
        self._session = session

    async def get(self, path: str) -> Answer:
        async with self._session.get(self.base + path) as response:
            return Answer(response.status, await response.json())

    async def post(self, path: str, **members: object) -> Answer:
        """Asks again where that is the way on, as every client has to."""
        while True:
            async with self._session.post(self.base + path, json=members) as response:
                if response.status not in (202, 503, 504):
                    return Answer(response.status, await response.json())

    async def deposit(self, id: str, wallet: str, amount: str) -> Answer:
        return await self.post("/deposits", transaction_id=id, wallet=wallet, amount=amount)

    async def transfer(self, id: str, payer: str, payee: str, amount: str, **more: str) -> Answer:
        return await self.post("/transfers", transaction_id=id, payer=payer, payee=payee, amount=amount, **more)

    async def pay(self, id: str, payer: str, payee: str, amount: str) -> Answer:
        return await self.post("/transactions", transaction_id=id, payer=payer, payee=payee, amount=amount)

    async def balance(self, wallet: str) -> str:
        return str((await self.get(f"/wallets/{wallet}")).body["balance"])


@asynccontextmanager
async def node(
    url: str, name: str, *, dies_after: int = 0, entities: Sequence[Any] = (), routes: Sequence[web.RouteDef] = ()
) -> AsyncIterator[Node]:
    """A node that serves its share of the shards; killed when the block is left, or ``dies_after`` so many commits.

    The ``entities`` and ``routes`` are added to those of the example.
    """
    ours, theirs = _processes.Pipe()
    process = _processes.Process(target=_run, args=(url, name, dies_after, entities, routes, theirs), daemon=True)
    process.start()
    theirs.close()
    try:
        assert await asyncio.to_thread(ours.poll, START_MAX_S), f"{name} does not start"
        async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as session:
            yield Node(process, ours.recv(), session)
    finally:
        process.kill()
        await asyncio.to_thread(process.join)


def _run(*arguments: Any) -> None:
    asyncio.run(_serve(*arguments))


async def _serve(
    url: str, name: str, dies_after: int, entities: Sequence[Any], routes: Sequence[web.RouteDef], started: Connection
) -> None:
    journal = mortal(journal_from_url(url), dies_after)
    system = ActorSystem(journal, name=name, entities=[Wallet, *entities], settings=SETTINGS)
    app = application(system)
    app.add_routes(routes)
    runner = web.AppRunner(app)
    await runner.setup()
    await system.served()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    started.send(runner.addresses[0][1])
    await asyncio.Event().wait()
