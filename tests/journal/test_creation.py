"""A new journal announces itself, and an existing one does not."""

import pytest
from structlog.testing import capture_logs

from actorkit import ActorSystem


@pytest.mark.parametrize("engine", ["sqlite", pytest.param("postgres", marks=pytest.mark.slow)])
async def test_only_the_start_that_creates_a_journal_logs_that(engine, tmp_path, request):
    url = f"sqlite:///{tmp_path}/shop.db"
    if engine == "postgres":
        url = f"{request.getfixturevalue('postgres').url}&password=hidden&schema=shop"
    with capture_logs() as logs:
        for _ in range(2):
            async with ActorSystem(url, shards=1, operations=""):
                pass
    [created] = [each for each in logs if each["event"] == "journal.created"]
    assert "shop" in created["place"]
    assert "hidden" not in str(created)
