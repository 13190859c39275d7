"""Optional reads with which a store answers many questions of deduplication at once.

A store without them works too, but then each idempotency key costs a read of its own.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple, Protocol, TypeAlias, cast

__all__ = ["OUTCOME_MAX_BYTES", "UNDECIDED", "AskedKey", "BulkStore", "Skimmed", "bulk_store"]

AskedKey: TypeAlias = tuple[str, str, int]
"""The arguments of one ``find_key``: stream, key and ``since_us``."""

UNDECIDED: Final = b""
"""The answer for a key that must be looked up with ``find_key``."""
OUTCOME_MAX_BYTES: Final = 4096
"""The largest outcome that ``find_keys`` returns."""


class Skimmed(NamedTuple):
    """The times and the metadata of some events, each in any order."""

    times_us: list[int]
    metadata: bytes
    """The metadata of all events, concatenated."""


class BulkStore(Protocol):
    """A store that can look up many keys, and skim many events, in one read."""

    async def find_keys(self, asked: Sequence[AskedKey]) -> list[bytes | None]:
        """Returns for each key the outcome of the record that ``find_key`` finds, or ``None`` if it finds none.

        The answer is ``UNDECIDED`` for an outcome above ``OUTCOME_MAX_BYTES``, and for a key that may be archived.
        """
        ...

    async def skim_events(self, stream: str, *, first: int, last: int) -> Skimmed:
        """Skims the stream's events from sequence ``first`` to ``last``. Archived events may be left out."""
        ...


def bulk_store(store: object) -> BulkStore | None:
    """Returns the store if it has the bulk reads.

    They must not bypass a wrapper's or a subclass's own ``find_key`` or ``read_stream``, so inherited or delegated ones
    count only if neither is overridden.
    """
    for cls in type(store).__mro__:
        if "find_keys" in vars(cls):
            return cast("BulkStore", store)
        if "find_key" in vars(cls) or "read_stream" in vars(cls):
            break
    return None
