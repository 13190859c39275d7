"""The shop over HTTP: a FastAPI application with an actor system in its lifespan."""

import asyncio
import os
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from heapq import nlargest
from pathlib import Path
from typing import Annotated

from fastapi import Body, Depends, FastAPI, HTTPException, Request
from fastapi.responses import FileResponse, JSONResponse

from actorkit import ActorkitError, ActorSystem, tune_gc
from actorkit.problems import Problem
from examples.ticket_shop.bodies import CheckedBodies
from examples.ticket_shop.domain import HALL, Approval, Basket, Holder, Order, Seat, purchase

__all__ = ["app"]

JOURNAL = os.environ.get("JOURNAL", "sqlite:///tickets.db")
SHOWN_MAX = 50


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncGenerator[dict[str, ActorSystem]]:
    async with tune_gc(), ActorSystem(JOURNAL, entities=[Seat, Order]) as system:
        await system.view(Seat.holder).caught_up(deadline_s=120)  # A large view loads after the start.
        yield {"system": system}


app = FastAPI(title="Tickets", lifespan=lifespan)
app.add_middleware(CheckedBodies)


def _system(request: Request) -> ActorSystem:
    system: ActorSystem = request.state.system
    return system


System = Annotated[ActorSystem, Depends(_system)]
Text = Annotated[str, Body(embed=True, min_length=1)]


@app.exception_handler(ActorkitError)
async def refuse(_: Request, error: Exception) -> JSONResponse:
    """An entity or a run has said no (409), an id is none (400), or it has not answered: then ask again."""
    problem = Problem.of(error)
    if problem.status == 500:
        raise error  # unforeseen: the server logs it
    return JSONResponse({"detail": problem.detail}, problem.status, problem.headers)


@app.get("/")
async def page() -> FileResponse:
    return FileResponse(Path(__file__).with_name("page.html"))


@app.get("/seats")
async def seats(system: System) -> dict[str, Holder | None]:
    """Who has which seat."""
    taken = system.view(Seat.holder).items()
    return {id: taken[id].value if id in taken else None for id in HALL}


@app.post("/seats/{id}/hold")
async def hold(system: System, id: str, customer: Text) -> None:
    await system.get(Seat, id).hold(customer)


@app.post("/seats/{id}/let-go")
async def let_go(system: System, id: str, customer: Text) -> None:
    await system.get(Seat, id).let_go(customer)


@dataclass
class Listed:
    """An order in the list."""

    id: str
    basket: Basket
    cents: int
    phase: str
    why: str
    to_approve: str | None
    """A digest of what it waits to have approved."""


@app.get("/orders")
async def orders(system: System) -> list[Listed]:
    """The newest ones: the page makes ids that grow."""
    baskets = system.view(Order.basket).items()
    return await asyncio.gather(*(_listed(system, id, baskets[id].value) for id in nlargest(SHOWN_MAX, baskets)))


async def _listed(system: ActorSystem, id: str, basket: Basket) -> Listed:
    status = await system.get(purchase, id).status()
    return Listed(id, basket, basket.cents, status.phase, status.why, status.waits.get("Approval"))


@app.put("/orders/{id}")
async def place(system: System, id: str, basket: Basket, card: Text) -> None:
    """The client makes the id: so an order that it sends twice is one order."""
    if id in (".", ".."):
        raise HTTPException(400, f"{id!r} cannot be an order's id, because browsers remove it from paths")
    await system.get(Order, id).place(basket, card)


@app.post("/orders/{id}/approve")
async def approve(system: System, id: str, basket: Basket, by: Text) -> None:
    """``basket`` is what the approver has seen. If the order waits to have something else approved, this is refused."""
    await system.get(purchase, id).signal(Approval(by), about=basket)


@app.post("/orders/{id}/cancel")
async def cancel(system: System, id: str) -> None:
    await system.get(purchase, id).cancel()
