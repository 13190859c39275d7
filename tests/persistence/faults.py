"""The faults that the randomized tests inject into appends."""

import asyncio
from collections.abc import Sequence

from actorkit.journal.protocols import Append
from actorkit.journal.records import AppendResult
from tests.persistence.kit import (
    ScriptedJournal,
    lost_for_lack_of_space,
    lost_in_doubt,
    never_answered,
    stored_in_doubt,
    stored_without_answer,
)


async def partly_stored(journal: ScriptedJournal, batch: Sequence[Append]) -> list[AppendResult]:
    """Some shards' appends are stored, and then the answer is lost."""
    await journal.inner.append([append for append in batch if append.shard % 2])
    await asyncio.sleep(1)
    return await lost_in_doubt(journal, batch)


async def a_shard_is_fenced(journal: ScriptedJournal, batch: Sequence[Append]) -> list[AppendResult]:
    """Somebody with our name has raised the epoch of one shard."""
    [status] = await journal.inner.status([batch[0].shard])
    await journal.inner.acquire([batch[0].shard], owner=status.owner)
    results: list[AppendResult] = await journal.inner.append(batch)
    return results


async def slow(journal: ScriptedJournal, batch: Sequence[Append]) -> list[AppendResult]:
    await asyncio.sleep(0.3)
    results: list[AppendResult] = await journal.inner.append(batch)
    return results


FAULTS = [
    None,
    slow,
    lost_in_doubt,
    stored_in_doubt,
    lost_for_lack_of_space,
    never_answered,
    stored_without_answer,
    partly_stored,
    a_shard_is_fenced,
]
