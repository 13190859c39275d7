"""The response that a route of Starlette or FastAPI returns for ``Caller.stream``."""

from collections.abc import Awaitable, Callable
from contextlib import suppress

from starlette.background import BackgroundTask
from starlette.responses import Response

from actorkit.http.asgi import AsgiExchange, Message, Receive, Send
from actorkit.http.exchange import Exchange


class EventResponse(Response):
    def __init__(self, stream: Callable[[Exchange], Awaitable[None]]) -> None:
        self._stream = stream
        self.status_code = 200
        self.background: BackgroundTask | None = None
        self.raw_headers: list[tuple[bytes, bytes]] = []

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                message["headers"] += self.raw_headers
            await send(message)

        exchange = AsgiExchange(scope, receive, send_with_headers)
        await self._stream(exchange)
        with suppress(OSError):  # The client has gone or does not read.
            await exchange.end_stream()
        if self.background is not None:
            await self.background()
