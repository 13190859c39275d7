"""A new journal announces itself, and an existing one does not."""

import pytest
from structlog.testing import capture_logs

from actorkit import ActorSystem
from actorkit.journal.parts import parts_of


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


def test_a_proxy_that_answers_every_name_has_created_no_journal():
    class Remote:
        def __getattr__(self, name):
            return lambda *args, **options: None

    assert parts_of(Remote()).created_place == ""
