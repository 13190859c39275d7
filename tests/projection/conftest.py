"""Fixtures for the tests of projections."""

from pathlib import Path

import pytest

from tests.support.postgres import PostgresServer


@pytest.fixture(params=["sqlite", pytest.param("postgresql", marks=pytest.mark.slow)])
def url(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    """A database of its own, since the tables of projections have names that do not depend on a schema."""
    if request.param == "sqlite":
        return f"sqlite:///{tmp_path}/reports.db"
    server: PostgresServer = request.getfixturevalue("postgres")
    name = f"reports_{server.new_schema()}"
    server.make_database(name)
    return server.url.replace("/postgres?", f"/{name}?")


@pytest.fixture
def quick_checks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Projectors notice a rebuild, a dropped dead letter or a complete version five times sooner."""
    monkeypatch.setattr("actorkit.projection.running.projector._CHECK_S", 0.2)
