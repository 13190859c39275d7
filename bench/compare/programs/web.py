"""A FastAPI application as the front end of a command program: ``POST /reserve``."""

import asyncio

import uvicorn
from fastapi import FastAPI, HTTPException
from pydantic import BaseModel

from bench.compare.programs.harness import Program

_servers: list[asyncio.Task[None]] = []


class Order(BaseModel):
    key: int
    units: int


class Reservation(BaseModel):
    id: str


async def listen(program: Program, port: int) -> None:
    app = FastAPI()

    @app.post("/reserve")
    async def reserve(order: Order) -> Reservation:
        try:
            return Reservation(id=await program.call(order.key, order.units))
        except program.rejection:
            raise HTTPException(409, "sold out") from None

    program.packages += ["fastapi", "uvicorn", "httptools"]
    program.settings["uvicorn workers"] = 1
    options = {"http": "httptools", "access_log": False, "log_level": "warning", "timeout_keep_alive": 600}
    server = uvicorn.Server(uvicorn.Config(app, host="127.0.0.1", port=port, **options))
    _servers.append(asyncio.create_task(server.serve()))
    while not server.started:
        await asyncio.sleep(0.001)
