"""Checks that the partitions of a journal at rest keep no receipts, intents or decisions."""

from actorkit.journal.notes import DECISION, INTENT, RECEIPT, Note, first_key
from actorkit.journal.partitioned.partition import crossings_of
from actorkit.journal.protocols import Store
from actorkit.testing.checkers import Violation
from actorkit.testing.simulation import World

__all__ = ["notes_in", "notes_left"]

_KINDS = {RECEIPT: "a receipt", INTENT: "an intent", DECISION: "a decision"}
_SWEPT_AFTER_S = 15.0


async def notes_in(store: Store) -> list[Note]:
    read = crossings_of(store).read_notes
    return [note for kind in _KINDS for note in await read(range(store.shards), after=first_key(kind), limit=100)]


async def notes_left(world: World) -> list[Violation]:
    """Wait for the nodes' sweeps, and return a violation for each note that stays."""
    ends_s = world.loop.now_s + _SWEPT_AFTER_S
    while (notes := await notes_in(world.stored)) and world.loop.now_s < ends_s:
        await world.sleep_until(world.loop.now_s + 0.5)
    return [Violation("notes", note.stream, f"{_KINDS[note.kind]} is never deleted: {note}") for note in notes]
