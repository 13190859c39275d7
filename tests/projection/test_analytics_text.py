"""The capacity service's export keeps every pool's history, or says that it is incomplete."""

import duckdb
import pytest

from actorkit import ActorSystem
from actorkit.projection import ProjectionStopped
from examples.capacity_service.analytics import run
from examples.capacity_service.domain import PoolChange
from examples.capacity_service.entity import Pool

pytestmark = pytest.mark.slow


async def test_nul_and_glob_characters_are_text_and_a_dead_letter_is_an_error(tmp_path, monkeypatch):
    journal = f"sqlite:///{tmp_path}/j.db"
    arguments = journal, f"sqlite:///{tmp_path}/t.db"
    async with ActorSystem(journal) as system:
        await system.get(Pool, "a").change(PoolChange(capacity=1, region="e\0u"))
        for directory in ("report1", "report*"):
            await run(*arguments, tmp_path / directory, 1, True, print)
        monkeypatch.setattr("examples.capacity_service.analytics._storable", lambda text: text)
        await system.get(Pool, "b").change(PoolChange(capacity=1, region="\0"))
        # The changed handler builds the table again, and fails for both pools.
        with pytest.raises(ProjectionStopped, match="2 dead letters"):
            await run(*arguments, tmp_path / "report*", 1, True, print)
    assert duckdb.sql(f"SELECT region FROM '{tmp_path}/report[*]/*/*.parquet'").fetchall() == [("e\ufffdu",)]
