"""Tables: the last-writer-wins maps of one process, one for each published method.

Between nodes a key is ``type/view/id``, and a value is its stamp and its payload; here values are what the application
reads. This module is where one becomes the other. Pure.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from hashlib import blake2b
from typing import Any, NamedTuple

import msgspec

from actorkit.persistence.declaration import EntityType
from actorkit.persistence.published import Published
from actorkit.readmodel.lww_map import LwwMap
from actorkit.readmodel.settings import ReadModelSettings
from actorkit.readmodel.stamp import STAMP_BYTES, stamp_in, view_version_of

__all__ = ["ReadModelCounters", "Tables", "ViewTable"]


class ReadModelCounters(msgspec.Struct):
    """Counts of the work of replicating the tables since the start of the node, for metrics."""

    rounds: int = 0
    """Peers asked what they have."""
    updates_sent: int = 0
    update_bytes_sent: int = 0
    updates_received: int = 0
    update_bytes_received: int = 0
    updates_refused: int = 0
    """Messages that could not be used and were thrown away."""
    gaps: int = 0
    """Updates that built on something that was missed; it was asked for."""
    values_refused: int = 0
    """Values that do not fit the type declared here."""
    adopted: int = 0
    """Shards whose values were read up to the end of their logs after taking them over."""


class ViewTable(NamedTuple):
    """The values that one method publishes, of all entities of its type."""

    published: Published[Any, Any]
    values: LwwMap[Any]
    prefix: str
    """The prefix of its keys: ``type/view/``."""


class Tables:
    """All published methods that this process knows."""

    def __init__(self, counters: ReadModelCounters, settings: ReadModelSettings | None = None) -> None:
        self._settings = settings or ReadModelSettings()
        self._counters = counters
        self._by_prefix: dict[str, ViewTable] = {}

    def add(self, entity_type: EntityType) -> None:
        """Keeps what the type publishes from now on."""
        for name, view in entity_type.published.items():
            prefix = f"{entity_type.name}/{name}/"
            values: LwwMap[Any] = LwwMap(
                view_version=view.version,
                indexed=view.indexed,
                waiting_max=self._settings.waiting_max,
                subscribers_max=self._settings.subscribers_max,
            )
            self._by_prefix.setdefault(prefix, ViewTable(view, values, prefix))

    @property
    def views(self) -> int:
        """A digest of all that is published: another one means that something else is, or in another version."""
        views = sorted(f"{table.prefix}{table.published.version}" for table in self._by_prefix.values())
        return int.from_bytes(blake2b("\n".join(views).encode(), digest_size=8).digest(), "big")

    def __iter__(self) -> Iterator[ViewTable]:
        return iter(self._by_prefix.values())

    def get(self, type: str, view: str) -> ViewTable | None:
        """The table of a published method, if it was added."""
        return self._by_prefix.get(f"{type}/{view}/")

    def take(self, values: Mapping[str, bytes]) -> None:
        """Shows what another node has published, as far as it is known here."""
        for key, data in values.items():
            view_end = key.find("/", key.find("/") + 1) + 1
            table = self._by_prefix.get(key[:view_end])
            if table is not None:
                self._show(table, key[view_end:], stamp_in(data), data[STAMP_BYTES:])

    def _show(self, table: ViewTable, id: str, stamp: int, payload: bytes) -> None:
        shown: Any = None
        if payload:
            try:
                shown = table.published.decode(payload)
            except ValueError:
                self._counters.values_refused += 1
                if view_version_of(stamp) > table.values.view_version:
                    # A newer program publishes something else under this name: what was there stays until this one is
                    # replaced, too.
                    return
        table.values.put(id, stamp, shown)

    def close(self) -> None:
        """Closes all tables: the followers of each view come to its end."""
        for table in self._by_prefix.values():
            table.values.close()
