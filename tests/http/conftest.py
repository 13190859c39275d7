from contextlib import AsyncExitStack

import pytest

from actorkit import ActorSystem
from actorkit.http import ApiSettings
from tests.http.servers import client_of, with_aiohttp, with_uvicorn
from tests.http.shop import shop_api
from tests.support.tuning import tuned
from tests.support.waiting import PATIENCE_S, until


# uvicorn sleeps while it stops. In CI, it runs the tests that depend on the adapter, which are marked ``on_both``.
@pytest.fixture(params=[with_aiohttp, pytest.param(with_uvicorn, marks=pytest.mark.long)], ids=["aiohttp", "uvicorn"])
def server(request):
    return request.param


@pytest.fixture
async def system():
    async with ActorSystem("memory://", shards=4) as system:
        await until(lambda: system.ready is None)
        yield system


@pytest.fixture
async def serve(server, system):
    """A function that serves the shop with the given options, and returns a client that is signed in as ann."""
    async with AsyncExitStack() as stack:

        async def serve(system=system, **options):
            options.setdefault("settings", tuned(ApiSettings, wait_max_s=PATIENCE_S, catch_up_s=PATIENCE_S))
            base = await stack.enter_async_context(server(shop_api(system, **options)))
            return await stack.enter_async_context(client_of(base))

        yield serve


@pytest.fixture
async def http(serve):
    return await serve()
