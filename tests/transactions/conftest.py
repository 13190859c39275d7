import pytest

from actorkit.transactions.departures import Departures


@pytest.fixture
def without_convoys(monkeypatch):
    """Each transaction runs alone, as it does on a journal with partitions, or if it is too large for a convoy."""
    monkeypatch.setattr(Departures, "offer", lambda *_: False)
