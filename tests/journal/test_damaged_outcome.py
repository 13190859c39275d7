"""A damaged outcome fails only the call that needs it, and ``journal verify`` reports it."""

import sqlite3
from contextlib import closing

import pytest

from actorkit import ActorSystem
from actorkit.errors import OutcomeUnknown
from actorkit.journal.tools.survey import survey
from tests.node.purses import Purse

pytestmark = pytest.mark.thorough


async def test_a_damaged_outcome_fails_one_call_and_is_reported(tmp_path):
    url, fatal = f"sqlite:///{tmp_path}/journal.db", []
    async with ActorSystem(url, shards=4) as system:
        await system.get(Purse, "a").put.options(idempotency_key="k")(1)
        assert (await survey(system.store, lambda *_: None)).faults == []
    with closing(sqlite3.connect(tmp_path / "journal.db")) as db, db:
        db.execute("UPDATE record SET outcome = substr(outcome, 1, 5)")
    async with ActorSystem(url, on_fatal=fatal.append) as system:
        with pytest.raises(OutcomeUnknown, match="damaged"):
            await system.get(Purse, "a").put.options(idempotency_key="k", deadline_s=5)(1)
        await system.get(Purse, "a").put(1)
        (fault,) = (await survey(system.store, lambda *_: None)).faults
    assert "stored outcome" in fault
    assert fatal == []
