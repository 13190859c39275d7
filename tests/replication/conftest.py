from __future__ import annotations

import pytest

from tests.replication.pair import running_pair


@pytest.fixture(scope="package")
def servers():
    with running_pair() as pair:
        yield pair


@pytest.fixture
async def pair(servers):
    """A primary with a synchronous standby. Tests that stop a server start it again."""
    await servers.synchronous()
    return servers
