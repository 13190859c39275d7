"""The page, and the WebSocket that connects a browser to its room."""

import asyncio
from contextlib import aclosing, suppress
from pathlib import Path
from typing import Annotated

import msgspec
from aiohttp import WSCloseCode, WSMsgType, web

from actorkit import OutcomeUnknown, Overloaded, Unavailable
from actorkit.http import current_system
from examples.arena.room import Room

Coordinate = Annotated[float, msgspec.Meta(ge=0, le=100)]


async def send(socket: web.WebSocketResponse, room: Room, name: str) -> None:
    async with aclosing(room.watch.follow(name)) as updates:
        async for update in updates:
            await socket.send_str(msgspec.json.encode(update).decode())


async def receive(socket: web.WebSocketResponse, room: Room, name: str) -> None:
    async for frame in socket:
        if frame.type is WSMsgType.TEXT:
            x, y = msgspec.json.decode(frame.data, type=tuple[Coordinate, Coordinate])
            with suppress(OutcomeUnknown, Overloaded, Unavailable):  # A game drops an input, and keeps the socket.
                await room.walk(name, x, y)


async def play(request: web.Request) -> web.WebSocketResponse:
    if request.headers.get("Origin") != f"{request.scheme}://{request.host}":  # Any site may open a WebSocket.
        raise web.HTTPForbidden(text="The page is from another origin.")
    room = current_system().get(Room, "lobby")
    socket = web.WebSocketResponse(heartbeat=10, max_msg_size=1024, compress=False)
    await socket.prepare(request)
    tasks = [asyncio.create_task(each(socket, room, request.match_info["name"])) for each in (send, receive)]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        with suppress(ConnectionError):
            await asyncio.gather(*done)  # The node turns the error of a call into a close code.
    except msgspec.DecodeError:
        await socket.close(code=WSCloseCode.POLICY_VIOLATION, message=b"Send [x, y], each from 0 to 100.")
    finally:
        for task in tasks:
            task.cancel()
    return socket


async def page(_: web.Request) -> web.FileResponse:
    return web.FileResponse(Path(__file__).with_name("page.html"))


app = web.Application()
app.add_routes([web.get("/", page), web.get(r"/play/{name:[^/]{1,20}}", play)])
