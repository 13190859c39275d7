"""One journal over several databases. Shard ``s`` lies in partition ``s % N``, and each partition is an ordinary store.

Partition 0, *home*, also has the members, releases, features, removed run ids and the inbox.
``docs/explanation/partitions.md`` explains the design. Start with ``store``, which has one router for each part.

- ``partition``: the calls to one partition, and its health. ``partitions``: the calls to several.
- ``messages``, ``decisions``: the protocols for messages and transactions between partitions.
- ``reads``, ``listings``, ``leases``, ``schemas``, ``rows``, ``archive``, ``standby``: the other routers.
- ``writers``: a group commit for each partition. ``upkeep``: a node's background work.
- ``missing``: the mode in which listings leave out unavailable partitions.
- ``groups``: the door for higher layers. It lets them split their work, so that a failed partition delays no other.
"""
