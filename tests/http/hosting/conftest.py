import logging

import pytest
from structlog.testing import capture_logs

from tests.http.hosting.applications import Shop, with_aiohttp, with_fastapi


@pytest.fixture(autouse=True)
def logs(monkeypatch):
    """The node's log. As in a node, the servers' loggers have no handlers, and stopping does not linger."""
    monkeypatch.setattr("actorkit.cli.api_server._LAST_REQUESTS_S", 0)
    for name in ("aiohttp.server", "uvicorn.error"):
        logger = logging.getLogger(name)
        monkeypatch.setattr(logger, "handlers", [])
        monkeypatch.setattr(logger, "hasHandlers", lambda own=logger.handlers: bool(own))  # pytest's do not count.
    with capture_logs() as lines:
        yield lines


@pytest.fixture
def shop():
    return Shop()


@pytest.fixture(params=[with_aiohttp, with_fastapi], ids=["aiohttp", "fastapi"])
def app(request, shop, system):
    return request.param(shop, system)
