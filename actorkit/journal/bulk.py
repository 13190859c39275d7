"""The former home of the bulk reads."""

from actorkit.journal.parts import BulkReads, parts_of
from actorkit.journal.records import OUTCOME_MAX_BYTES, UNDECIDED, AskedKey, Skimmed

__all__ = ["OUTCOME_MAX_BYTES", "UNDECIDED", "AskedKey", "Skimmed", "bulk_store"]


def bulk_store(store: object) -> BulkReads | None:
    """Return the bulk reads."""
    return parts_of(store).bulk
