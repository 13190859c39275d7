import pytest

from actorkit.journal.memory import MemoryJournal
from actorkit.journal.postgres import PostgresJournal
from actorkit.journal.sqlite import SqliteJournal


@pytest.fixture(params=["memory", "sqlite", pytest.param("postgresql", marks=pytest.mark.slow)])
def journal(request, tmp_path):
    """A store that is not open. It can be opened again after it was closed."""
    if request.param == "postgresql":
        server = request.getfixturevalue("postgres")
        return PostgresJournal(server.url, schema=server.new_schema())
    return MemoryJournal() if request.param == "memory" else SqliteJournal(tmp_path / "journal.db")
