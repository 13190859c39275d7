import pytest

from tests.support.postgres import running_server


@pytest.fixture
def own_postgres():
    """A new server for one test. Copying or restarting the shared one would replay the writes of all earlier tests."""
    with running_server() as server:
        yield server
