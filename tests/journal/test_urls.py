"""URLs of journals."""

from pathlib import Path

import pytest

from actorkit.errors import ConfigurationError
from actorkit.journal.memory import MemoryJournal
from actorkit.journal.sqlite import SqliteJournal
from actorkit.journal.sqlite_paths import meant_file
from actorkit.journal.urls import journal_from_url
from actorkit.persistence.erasure.database import database_at
from actorkit.projection.database.engine import engine_of


def test_memory() -> None:
    assert isinstance(journal_from_url("memory://"), MemoryJournal)


@pytest.mark.parametrize(
    ("url", "file"),
    [
        ("sqlite:///my.db", Path.cwd() / "my.db"),
        ("sqlite:////var/lib/my.db", Path("/var/lib/my.db")),
        ("sqlite:///a/b%20c.db", Path.cwd() / "a" / "b c.db"),
    ],
)
def test_sqlite(url: str, file: Path) -> None:
    journal = journal_from_url(url)
    assert isinstance(journal, SqliteJournal)
    assert journal.file == file


@pytest.mark.parametrize(
    "url",
    [
        "",
        "my.db",
        "sqlite://",
        "sqlite:///",
        "sqlite://host/my.db",
        "sqlite:///my.db?mode=ro",
        "memory://x",
        "mysql://x",
    ],
)
def test_other_urls_say_what_there_is(url: str) -> None:
    with pytest.raises(ConfigurationError, match=r"sqlite:///relative\.db|just memory://"):
        journal_from_url(url)


@pytest.mark.parametrize("url", ["nats://host"])
def test_journals_to_come(url: str) -> None:
    with pytest.raises(ConfigurationError, match="no journal for"):
        journal_from_url(url)


@pytest.mark.thorough
def test_the_projections_database_and_the_vault_get_no_stray_text(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/shop.db"
    for untidy in (f"{url} ", f"{url}\r", f'"{url}"'):
        assert engine_of(untidy).url.database == f"{tmp_path}/shop.db"
        assert database_at(untidy, None).place == database_at(url, None).place
    for stray in (f"sqlite:///{tmp_path}/${{SHOP}}.db", f"{url} # production"):
        with pytest.raises(ConfigurationError, match="new, empty database"):
            engine_of(stray)
        with pytest.raises(ConfigurationError, match="new, empty vault"):
            database_at(stray, None)
    (tmp_path / "shop.db ").touch()
    assert engine_of(f"{url} ").url.database == f"{tmp_path}/shop.db "


@pytest.mark.parametrize("name", ["${SHOP}.db", "$shop.db", "{{ shop }}.db", "report #2.db", 'shop.db"', r"shop.db\n"])
def test_stray_text_names_only_a_file_that_exists(tmp_path: Path, name: str) -> None:
    file = tmp_path / name
    with pytest.raises(ConfigurationError, match="new, empty database"):
        meant_file(str(file), "database")
    file.touch()
    assert meant_file(str(file), "database") == str(file)
    assert meant_file(f"{file}\r", "database") == str(file)


def test_a_new_file_may_lie_in_any_directory_that_exists(tmp_path: Path) -> None:
    file = tmp_path / "Team #1" / "ann's.db"
    with pytest.raises(ConfigurationError, match="new, empty database"):
        meant_file(str(file), "database")
    file.parent.mkdir()
    assert meant_file(str(file), "database") == str(file)
