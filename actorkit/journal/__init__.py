"""The journal: the durable log of events, with snapshots, the outbox, workflow runs and cluster members beside it.

Start with ``protocols``, which explains the model and lists what a store must do. Then read ``parts``, and ``memory``,
the shortest store.

The interface:

- ``records``: the data that passes between the runtime and a store.
- ``parts``: one protocol for each subject, and ``parts_of``, the only place that finds out which parts a store has.
- ``protocols``: the public protocols, such as ``Store``, which combine the methods of several parts.
- ``settings``: the limits and timeouts. ``urls``: creates the store that a URL names.
- ``writer``: the group commit through which a node appends.

The stores:

- ``memory``: the flat reference implementation.
- ``sqlite``, ``postgres``: the SQL engines, with one class for each part. ``store`` has their flat methods.
- ``partitioned``: one store over several others. ``notes`` has the rows that it needs in them.
- ``archive``: moves old records to files or S3, and reads them back for both engines.

Code that the stores share:

- ``checks``: the limits on appends. ``positions``: packs a shard and a position into one column.
- ``remembered``: an appender's cache between batches.
- ``member_files``, ``sealed_files``: the lock files that show which members on this host have died.
- ``features``: the marks that keep earlier releases away from data that they would misread.

Logic on top of a store's parts:

- ``removal``: stream starts and gaps. ``packed_gaps``: packs gaps into bitmaps. ``removed_ids``: counts removed runs.
- ``run_attributes``: the table of runs' attributes. ``run_search``: finds runs by them.
- ``listing``: lists streams with or without the deleted ones. ``browsing``: searches for the console.
- ``identity``: tells journals apart. ``standby``: watches the standby requirement.

The work behind the ``actorkit journal`` commands:

- ``copying`` (copy), ``comparing`` (lag, diff), ``survey`` (verify) and ``usage`` (stats).
"""

from importlib import import_module
from typing import TYPE_CHECKING

if not TYPE_CHECKING:

    def __getattr__(name: str) -> object:
        """Import a store's module on demand, so that ``actorkit.journal.sqlite`` works after ``import actorkit``."""
        if name not in ("archive", "memory", "sqlite", "urls"):
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}", name=name)
        return import_module(f"{__name__}.{name}")
