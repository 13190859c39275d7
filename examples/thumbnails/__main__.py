"""``python -m examples.thumbnails``: a node, a worker and the web page."""

import asyncio
import signal
from contextlib import AsyncExitStack
from pathlib import Path

import click
from aiohttp import web

from actorkit import ActorSystem, Worker
from examples.thumbnails.web import application


async def serve(journal: str, directory: Path, port: int, slots: int) -> None:
    stopping = asyncio.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, stopping.set)
    async with ActorSystem(journal) as system, AsyncExitStack() as opened:
        if slots:
            worker = Worker(system, {"images": slots}, modules=["examples.thumbnails.jobs"], grace_s=1)
            await opened.enter_async_context(worker)
        runner = web.AppRunner(application(system, directory), access_log=None)
        await runner.setup()
        opened.push_async_callback(runner.cleanup)
        try:
            await web.TCPSite(runner, "127.0.0.1", port).start()
        except OSError as error:
            raise click.ClickException(f"{error.strerror}. Choose another --port.") from None
        print(f"Open http://127.0.0.1:{runner.addresses[0][1]}", flush=True)
        await stopping.wait()


@click.command(context_settings={"show_default": True})
@click.option("--journal", default="sqlite:///thumbnails.db", envvar="ACTORKIT_JOURNAL", help="The journal's URL.")
@click.option("--port", type=click.IntRange(0, 65535), default=8000, envvar="PORT", help="The port of the web page.")
@click.option("--slots", type=click.IntRange(0), default=2, help="Albums at once. With 0, start `actorkit worker`.")
def main(journal: str, port: int, slots: int) -> None:
    """Serve a web page that makes thumbnails on a worker pool. Pictures are stored in ./albums."""
    asyncio.run(serve(journal, Path("albums").resolve(), port, slots))


if __name__ == "__main__":
    main()
