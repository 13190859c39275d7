"""The code that the stores share.

- ``checks``: the limits on appends. ``remembered``: an appender's cache between batches.
- ``positions``, ``packed_gaps``, ``run_attributes``: how log positions, gaps and the attributes of runs are stored.
- ``removal_snapshots``: where release 0.11.0 keeps its notes of removed events.
- ``oldest``: the result of the read before a removal of replaced states.
- ``member_files``, ``sealed_files``: the lock files that show which members on this host have died.
- ``snapshot_code``: which snapshots a new one displaces.
- ``features``: the marks that keep earlier releases away from data that they would misread.
"""
