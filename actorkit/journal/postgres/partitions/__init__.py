"""The life cycle of a journal over several PostgreSQL databases. ``actorkit.journal.partitioned`` does the routing.

Start with ``layout``, which says what each database records about the whole. ``addresses`` keeps secrets out of that.
``journal`` opens the partitions, each a ``store``. ``admission`` checks every new connection, and uses ``counters`` to
notice a partition that has lost commits.

The operator's commands are ``creating``, ``listing``, ``moving``, ``accepting``, ``backup`` and ``restoring``. The last
two share ``manifest``, and also serve a journal of one database. ``tables`` lets a backup pause writes, and ``dumps``
reads its files.
"""
