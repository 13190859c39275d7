"""The shop, in this process or in one that may be killed, and what its customers do."""

import asyncio
import os
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import httpx
from starlette.types import Receive, Scope, Send

from examples.ticket_shop.shop import app
from tests.processes.ports import free_port

PROJECT = Path(__file__).parent.parent.parent
PATIENCE_S = 100


class Shop:
    """A shop that serves."""

    def __init__(self, client: httpx.AsyncClient) -> None:
        self.client = client

    async def order(self, id: str, *seats: str, customer: str = "ann", card: str = "visa") -> None:
        body = {"basket": {"customer": customer, "seats": seats}, "card": card}
        (await self.client.put(f"/orders/{id}", json=body)).raise_for_status()

    async def approve(self, id: str, basket: object) -> int:
        return (await self.client.post(f"/orders/{id}/approve", json={"basket": basket, "by": "eve"})).status_code

    async def cancel(self, id: str) -> int:
        return (await self.client.post(f"/orders/{id}/cancel")).status_code

    async def order_when(self, id: str, holds: Callable[[Any], object]) -> Any:
        """The order as it is listed, once that holds of it."""
        async with asyncio.timeout(PATIENCE_S):
            while True:
                for order in (await self.client.get("/orders")).json():
                    if order["id"] == id and holds(order):
                        return order
                await asyncio.sleep(0.02)

    async def ended(self, id: str) -> str:
        """How the order has ended, once it has."""
        order = await self.order_when(id, lambda order: order["phase"] in ("done", "refused", "stuck", "held"))
        return f"{order['phase']}: {order['why']}" if order["why"] else order["phase"]

    async def taken(self) -> dict[str, str]:
        """The seats that somebody has, each with the order."""
        seats = (await self.client.get("/seats")).json()
        return {id: holder["order"] for id, holder in seats.items() if holder is not None}


@asynccontextmanager
async def shop_here() -> AsyncIterator[Shop]:
    """The shop in this process, with its files in the working directory."""
    async with app.router.lifespan_context(app) as state:

        async def served(scope: Scope, receive: Receive, send: Send) -> None:
            await app({**scope, "state": dict(state or {})}, receive, send)

        async with httpx.AsyncClient(transport=httpx.ASGITransport(served), base_url="http://shop") as client:
            yield Shop(client)


class ShopProcess(Shop):
    """One that may be killed."""

    def __init__(self, client: httpx.AsyncClient, process: asyncio.subprocess.Process) -> None:
        super().__init__(client)
        self.process = process

    async def kill(self) -> None:
        self.process.kill()
        await self.process.wait()


@asynccontextmanager
async def shop_process(directory: Path) -> AsyncIterator[ShopProcess]:
    """The shop as a process of its own, with its files in that directory, until the block ends."""
    port = free_port()
    env = {**os.environ, "PYTHONPATH": str(PROJECT), "PORT": str(port)}
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "examples.ticket_shop", cwd=directory, env=env, stdout=asyncio.subprocess.DEVNULL
    )
    try:
        async with httpx.AsyncClient(base_url=f"http://127.0.0.1:{port}", timeout=PATIENCE_S) as client:
            await _serves(process, client)
            yield ShopProcess(client, process)
    finally:
        if process.returncode is None:
            process.terminate()
            await process.wait()


async def _serves(process: asyncio.subprocess.Process, client: httpx.AsyncClient) -> None:
    async with asyncio.timeout(PATIENCE_S):
        while True:
            assert process.returncode is None, "it did not start"
            try:
                await client.get("/seats")
                return
            except httpx.TransportError:
                await asyncio.sleep(0.05)
