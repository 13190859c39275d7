"""Fixtures for the folders that start nodes with ``tests.persistence.kit``. A ``conftest.py`` imports them."""

from collections.abc import AsyncIterator

import pytest

from tests.persistence.actors import Account
from tests.persistence.kit import Nodes


@pytest.fixture
async def nodes() -> AsyncIterator[Nodes]:
    """Starts nodes, and stops them after the test."""
    nodes = Nodes()
    yield nodes
    await nodes.stop()


@pytest.fixture(autouse=True)
def fresh_accounts() -> None:
    Account.runs.clear()
