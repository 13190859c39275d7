"""The rows of the table ``snapshot`` in which release 0.11.0 reads and writes its notes of removed events.

No replay can bring them back. So ``journal drop-snapshots`` spares them, and ``journal copy`` copies them.
``sharding.retention.removed_events`` reads and writes their payloads.
"""

from itertools import count
from typing import Final

from actorkit._base.ids import shard_of

NAMES_FIRST: Final = "actorkit.removed/"
NAMES_END: Final = "actorkit.removed0"
"""The names of the rows lie in this half-open range, because "0" is the character after "/"."""


def row_name(type: str, shard: int, *, shards: int, partitions: int) -> str:
    """Return the name of an entity type's row, which a store routes to the partition of ``shard``."""
    names = (f"{NAMES_FIRST}{type}-{shard}-{attempt}" for attempt in count())
    return next(name for name in names if shard_of(name, shards) % partitions == shard % partitions)


def type_and_shard_of(name: str) -> tuple[str, int]:
    type, shard, _ = name.removeprefix(NAMES_FIRST).rsplit("-", 2)
    return type, int(shard)
