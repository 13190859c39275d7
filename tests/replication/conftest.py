import pytest

from tests.replication.pair import running_pair
from tests.support.selection import folder_marks

pytest_itemcollected = folder_marks(pytest.mark.short_lease)


@pytest.fixture(autouse=True)
def overlapping_commits(monkeypatch):
    """Commits overlap as with a distant standby, although these servers are on the same machine."""
    for threshold in ("_IDLE_MIN_S", "_IDLE_SHARE_MIN", "_LATENCY_SHARE_MIN"):
        monkeypatch.setattr(f"actorkit.journal.batching.{threshold}", -1.0)


@pytest.fixture(scope="package")
def servers():
    with running_pair() as pair:
        yield pair


@pytest.fixture
async def pair(servers):
    """A primary with a synchronous standby. Tests that stop a server start it again."""
    await servers.synchronous()
    return servers
