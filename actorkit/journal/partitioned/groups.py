"""Lets the layers above the store split their work by partition. A journal of one database is one partition."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, TypeVar

from actorkit.journal.parts import parts_of
from actorkit.journal.protocols import Store

if TYPE_CHECKING:
    from actorkit.journal.partitioned.store import PartitionedStore


_T = TypeVar("_T")


def router_of(store: object) -> PartitionedStore | None:
    """Return the router of an open journal, or ``None`` if the journal has only one database."""
    router: PartitionedStore | None = parts_of(store).router
    return router


def partition_count(store: object) -> int:
    router = router_of(store)
    return 1 if router is None else len(router.partitions.all)


def by_partition(store: object, items: Iterable[_T], shard_of: Callable[[Any], int] = int) -> list[list[_T]]:
    """Group shard numbers, or other items by their ``shard_of``. No group is empty."""
    count = partition_count(store)
    if count == 1:
        return [some] if (some := list(items)) else []
    groups: dict[int, list[_T]] = {}
    for item in items:
        groups.setdefault(shard_of(item) % count, []).append(item)
    return list(groups.values())


def generations(store: Store) -> list[int]:
    """Return each partition's own ``Store.generation``, or 0 for one that has not been reached yet."""
    router = router_of(store)
    if router is None:
        return [store.generation]
    return [each.store.generation if each.is_open else 0 for each in router.partitions.all]
