"""The contract, for the journals that we ship."""

from __future__ import annotations

from pathlib import Path

import pytest

from actorkit.journal.memory import MemoryJournal
from actorkit.journal.sqlite import SqliteJournal
from actorkit.testing.contract.journal import JournalSpec, MakeStore
from actorkit.testing.contract.removal import RemovalSpec


class TestMemoryJournal(JournalSpec, RemovalSpec):
    @pytest.fixture
    def make(self) -> MakeStore:
        return MemoryJournal


class TestSqliteJournal(JournalSpec, RemovalSpec):
    @pytest.fixture
    def make(self, tmp_path: Path) -> MakeStore:
        return lambda: SqliteJournal(tmp_path / "journal.db")
