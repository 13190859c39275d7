import pytest

from actorkit.retention import latest_states
from tests.retention.conftest import database  # noqa: F401


@pytest.fixture
def no_delay(monkeypatch):
    """Lets a test on real time remove a replaced state at once."""
    monkeypatch.setattr(latest_states, "STATES_KEPT_S", 0.0)
