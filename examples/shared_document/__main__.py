"""``python -m examples.shared_document``: a node that serves y-websocket on 127.0.0.1:1234, or another ``PORT``."""

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import aclosing

from aiohttp import WSCloseCode, WSMsgType, web
from pycrdt import YMessageType, YSyncMessageType, read_message, write_message

from actorkit import ActorSystem, Rejected
from actorkit.errors import OutcomeUnknown, Overloaded, Unavailable
from examples.shared_document.document import DOCUMENT_MAX_BYTES, Document
from examples.shared_document.edits import Edited, EditLog

PORT = int(os.environ.get("PORT", "1234"))
ORIGINS = os.environ.get("ORIGINS", "").split()
REFUSED = 4400
"""y-websocket does not reconnect after this close code."""

system = ActorSystem(os.environ.get("ACTORKIT_JOURNAL", "sqlite:///documents.db"), entities=[Document, EditLog])


def sync_frame(kind: YSyncMessageType, payload: bytes) -> bytes:
    return bytes([YMessageType.SYNC, kind]) + write_message(payload)


def payload_of(frame: bytes) -> bytes:
    try:
        return read_message(frame[2:])
    except (AssertionError, IndexError, RuntimeError) as error:  # pycrdt has no error class for this.
        raise Rejected("This is not a y-websocket message.") from error


async def send_edits(socket: web.WebSocketResponse, id: str, after: int) -> None:
    async with aclosing(system.events(EditLog, id, after=after)) as events:
        async for each in events:
            if isinstance(each.event, Edited):
                await socket.send_bytes(sync_frame(YSyncMessageType.SYNC_UPDATE, each.event.update))


async def receive(socket: web.WebSocketResponse, id: str) -> None:
    document = system.get(Document, id)
    async for message in socket:
        if message.type is not WSMsgType.BINARY or not message.data:
            raise Rejected("This is not a y-websocket message.")
        frame: bytes = message.data
        if frame[0] == YMessageType.AWARENESS:
            await socket.send_bytes(frame)  # A client reconnects unless it receives something every 30 seconds.
        elif frame.startswith(bytes([YMessageType.SYNC, YSyncMessageType.SYNC_STEP1])):
            lacking, state_vector = await document.sync(payload_of(frame))
            await socket.send_bytes(sync_frame(YSyncMessageType.SYNC_STEP2, lacking))
            await socket.send_bytes(sync_frame(YSyncMessageType.SYNC_STEP1, state_vector))
        elif frame[0] == YMessageType.SYNC:
            await document.edit(payload_of(frame))
    raise ConnectionResetError  # Ends the task that sends.


async def connect(request: web.Request) -> web.WebSocketResponse:
    """A failed call closes the socket. The client then reconnects, and sends every edit that the document lacks."""
    origin = request.headers.get("Origin")
    if origin is not None and origin not in ORIGINS:  # A browser lets any site open a WebSocket.
        raise web.HTTPForbidden(text="The page's origin is not in ORIGINS.")
    id = request.match_info["id"]
    socket = web.WebSocketResponse(heartbeat=10, max_msg_size=2 * DOCUMENT_MAX_BYTES, compress=False)
    await socket.prepare(request)
    try:
        # The first sync comes later, so it includes every edit that the stream skips.
        newest = await system.get(EditLog, id).newest()
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(send_edits(socket, id, newest))
            await receive(socket, id)
    except* Rejected as rejections:
        await socket.close(code=REFUSED, message=str(rejections.exceptions[0]).encode())
    except* Overloaded, Unavailable, OutcomeUnknown:
        await socket.close(code=WSCloseCode.TRY_AGAIN_LATER)
    except* ConnectionError:
        pass
    return socket


async def started(_: web.Application) -> AsyncIterator[None]:
    async with system:
        yield


if __name__ == "__main__":
    app = web.Application()
    app.cleanup_ctx.append(started)
    app.add_routes([web.get("/{id:[A-Za-z0-9_-]{1,64}}", connect)])
    # All nodes listen on one port, which stands in for a load balancer.
    web.run_app(app, host="127.0.0.1", port=PORT, reuse_port=True, shutdown_timeout=1)
