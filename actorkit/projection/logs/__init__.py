"""Reads the shards' logs for projections. Start reading at ``reading``.

- ``reading``: reads the logs, and checks that they are the ones that were followed. ``cursors``: the place in each.
- ``event_sources``: decides which shards a process projects. ``partition_reader``: reads partitions side by side.
- ``causal``: merges the logs in causal order. ``transactions``: keeps a transaction's events together.
- ``shared_reads``: makes one read of the equal reads of several projections.
"""
