"""Reads a journal with transactions, as a projection and ``verify`` do."""

import pytest

from actorkit.projection import Projections, ProjectionSettings, ProjectionStopped
from actorkit.projection.logs.causal import CausalReader
from actorkit.projection.logs.cursors import Cursor
from actorkit.transactions.verifying import verify_journal
from tests.projection.boxes import ask
from tests.support.tuning import tuned
from tests.transactions.ledger import Ledger

SMALL = tuned(ProjectionSettings, events_max=3, poll_s=0.005)
EVENTS = "SELECT pocket, version, cents FROM ledger ORDER BY n"
FIRST_BUILD = EVENTS.replace("ledger", "ledger_1")
"""A version that has not caught up has no view."""


async def reads_of_plain_merge(store, records_max):
    store.reads, reader = 0, CausalReader(store, dict.fromkeys(range(store.shards), Cursor(0)), records_max)
    while await reader.next():
        pass
    reads, store.reads = store.reads, 0
    return reads


def ignored(*_):
    """Progress that nobody looks at."""


async def faults_of(store):
    return (await verify_journal(store, ignored)).survey.faults


async def caught_up(journal, url, ledger=None, settings=SMALL):
    ledger = ledger or Ledger()
    async with Projections(journal, url, [ledger], settings=settings) as tables:
        await tables.caught_up(ledger)
        return await ask(tables, EVENTS)


async def stop_at(cents, journal, url, settings=SMALL):
    ledger = Ledger()
    ledger.fails_at = cents
    async with Projections(journal, url, [ledger], settings=settings) as tables:
        with pytest.raises(ProjectionStopped, match="a dead letter"):
            await tables.caught_up(ledger)
        return await ask(tables, FIRST_BUILD), ledger
