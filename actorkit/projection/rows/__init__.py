"""Turns events into the rows of a ``Table``. Start reading at ``fold``.

- ``fold``, ``children``: apply the events of one entity to its row and its child rows.
- ``columns``: declared types as SQL columns. ``row_store``: reads and stores rows in batches.
- ``states``: recovers the states of entities, and makes their rows.
- ``carried_rows``: copies the rows of entities whose events retention has removed.
"""
