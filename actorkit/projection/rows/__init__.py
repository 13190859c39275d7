"""Turns events into the rows of a ``Table``. Start reading at ``fold``.

- ``fold``, ``children``: apply the events of one entity to its row and its child rows.
- ``columns``: declared types as SQL columns. ``row_store``: reads and stores rows in batches.
- ``kept_rows``: takes over the rows of entities whose events retention has removed.
"""
