"""``python -m examples.chat``: a node of the chat on http://127.0.0.1:8000, or another ``PORT``."""

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import aclosing
from pathlib import Path
from typing import Annotated
from uuid import uuid4

import msgspec
from aiohttp import WSCloseCode, WSMsgType, web

from actorkit import ActorSystem, Presence
from actorkit.errors import IdempotencyKeyReused, OutcomeUnknown, Overloaded, Unavailable
from examples.chat.rooms import Room, Seen, online, typing

PORT = int(os.environ.get("PORT", "8000"))
ORIGINS = os.environ.get("ORIGINS", f"http://127.0.0.1:{PORT} http://localhost:{PORT}").split()
HISTORY = 200
Name = Annotated[str, msgspec.Meta(pattern=r"\A[^\x00-\x1f]{1,40}\Z")]

system = ActorSystem(os.environ.get("ACTORKIT_JOURNAL", "sqlite:///chat.db"), entities=[Room])


class Join(msgspec.Struct):
    room: Name
    name: Name
    after: int = 0


class Post(msgspec.Struct, tag="post"):
    key: Name
    text: Annotated[str, msgspec.Meta(min_length=1, max_length=2_000)]


class Typing(msgspec.Struct, tag="typing"):
    pass


async def send_messages(socket: web.WebSocketResponse, join: Join) -> None:
    newest = await system.get(Room, join.room).newest()
    oldest = max(0, newest - HISTORY)
    after = join.after if oldest <= join.after <= newest else oldest
    await socket.send_json({"type": "joined", "node": system.node.name, "after": after})
    async with aclosing(system.events(Room, join.room, after=after)) as events:
        async for each in events:
            await socket.send_json({"type": "message", "version": each.version, **msgspec.to_builtins(each.event)})


async def send_rooms(socket: web.WebSocketResponse) -> None:
    async with aclosing(system.view(Room.listing).partial().select().follow("-last", limit=20)) as pages:
        async for page in pages:
            await socket.send_json({"type": "rooms", "names": list(page.entries)})


async def send_people(socket: web.WebSocketResponse, kind: str, presence: Presence[Seen], room: str) -> None:
    async with aclosing(system.view(presence).partial().select(room=room).follow(limit=100)) as pages:
        async for page in pages:
            await socket.send_json({"type": kind, "names": sorted({each.value.name for each in page.entries.values()})})


async def receive(socket: web.WebSocketResponse, id: str, seen: Seen) -> None:
    async for frame in socket:
        request = msgspec.json.decode(frame.data if frame.type is WSMsgType.TEXT else "", type=Post | Typing)
        if isinstance(request, Post):
            await system.get(Room, seen.room).post.options(idempotency_key=request.key)(seen.name, request.text)
            typing.remove(system, id)
            await socket.send_json({"type": "stored", "key": request.key})
        else:
            typing.set(system, id, seen, ttl_s=3)
    raise ConnectionResetError  # Ends the tasks that send.


async def connect(request: web.Request) -> web.WebSocketResponse:
    """Any error closes the socket. The page then reconnects, and repeats its unconfirmed messages."""
    if request.headers.get("Origin") not in ORIGINS:  # A browser lets any site open a WebSocket.
        raise web.HTTPForbidden(text="The page's origin is not in ORIGINS.")
    socket = web.WebSocketResponse(heartbeat=10, max_msg_size=16_384, compress=False)
    await socket.prepare(request)
    try:
        join = msgspec.convert(dict(request.query), Join, strict=False)
        id = uuid4().hex
        seen = Seen(join.room, join.name)
        async with online.hold(system, id, seen), asyncio.TaskGroup() as tasks:
            tasks.create_task(send_messages(socket, join))
            tasks.create_task(send_rooms(socket))
            tasks.create_task(send_people(socket, "online", online, join.room))
            tasks.create_task(send_people(socket, "typing", typing, join.room))
            await receive(socket, id, seen)
    except* msgspec.DecodeError, IdempotencyKeyReused:
        await socket.close(code=WSCloseCode.POLICY_VIOLATION, message=b"The name, room or message is not valid.")
    except* Overloaded, Unavailable, OutcomeUnknown:
        await socket.close(code=WSCloseCode.TRY_AGAIN_LATER)
    except* ConnectionError:
        pass
    return socket


async def page(_: web.Request) -> web.FileResponse:
    return web.FileResponse(Path(__file__).with_name("page.html"))


async def started(_: web.Application) -> AsyncIterator[None]:
    async with system:
        yield


if __name__ == "__main__":
    app = web.Application()
    app.cleanup_ctx.append(started)
    app.add_routes([web.get("/", page), web.get("/socket", connect)])
    # All nodes listen on one port, which stands in for a load balancer.
    web.run_app(app, host="127.0.0.1", port=PORT, reuse_port=True, shutdown_timeout=1)
