import pytest

from actorkit.sharding.retention import latest_states
from tests.sharding.retention.conftest import database, journal  # noqa: F401


@pytest.fixture
def no_delay(monkeypatch):
    """Lets a test on real time remove a replaced state at once."""
    monkeypatch.setattr(latest_states, "STATES_KEPT_S", 0.0)
