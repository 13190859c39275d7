import pytest

from tests.replication.pair import running_pair
from tests.support.selection import folder_marks

pytest_itemcollected = folder_marks(pytest.mark.short_lease)


@pytest.fixture(scope="package")
def servers():
    with running_pair() as pair:
        yield pair


@pytest.fixture
async def pair(servers):
    """A primary with a synchronous standby. Tests that stop a server start it again."""
    await servers.synchronous()
    return servers
