"""Gets a state back from the journal, a snapshot or an undo log. Start reading at ``recovery``.

- ``recovery``: rebuilds a state from the journal. ``kept_state``: spares that after a failed commit.
- ``tails``: recovers many entities from their snapshots, with shared reads.
- ``snapshots``, ``snapshot_writer``, ``snapshot_queue``: snapshots and their storing.
- ``snapshot_audit``: removes wrong snapshots.
- ``first_replays``: stores what a view or a warm-up has replayed.
- ``slices``, ``slice_types``: the encoding of large snapshots.
- ``undo_log``: reverses the events of a failed or aborted call. ``undo_policy`` decides when.
"""
