"""A TCP relay before a PostgreSQL server, which can be slow or go silent."""

import asyncio
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from math import inf


@dataclass
class Link:
    port: int = 0
    delay_s: float = 0
    """The delay of each request."""
    prompt_requests: int = 0
    """The number of each connection's first requests that have no delay, like a login at a nearby pooler."""
    requests: int = 0
    """The number of requests so far, on all connections."""
    requests_max: float = inf
    """A connection that sends a later request gets no answer again, and stays open."""

    @property
    def url(self):
        return f"postgresql://postgres@127.0.0.1:{self.port}/postgres"

    def go_silent(self, *, after=0):
        self.requests_max = self.requests + after

    def answer_again(self):
        self.requests_max = inf


@asynccontextmanager
async def link_to(server):
    link = Link()
    writers = []

    async def copy(reader, writer, *, is_request):
        is_silent = False
        requests = 0
        with suppress(OSError):
            while data := await reader.read(1 << 16):
                if is_request:
                    link.requests += 1
                    is_silent |= link.requests > link.requests_max
                    requests += 1
                    if requests > link.prompt_requests:
                        await asyncio.sleep(link.delay_s)
                if not is_silent:
                    writer.write(data)
        writer.close()

    async def serve(reader, writer):
        far_reader, far_writer = await asyncio.open_unix_connection(f"{server.directory}/.s.PGSQL.5432")
        writers.extend((writer, far_writer))
        await asyncio.gather(copy(reader, far_writer, is_request=True), copy(far_reader, writer, is_request=False))

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as listener:
        link.port = listener.sockets[0].getsockname()[1]
        try:
            yield link
        finally:
            for writer in writers:
                writer.close()
