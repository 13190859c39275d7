"""What built-in entities and retention add to a commit. Start reading at ``attachments``.

- ``attachments``: more data in a command's commit.
- ``stream_starts``: deletions and checkpoints. ``features``: turns them on in the journal.
- ``fencing``: calls that are valid only for one owner of a shard. ``ownership``: an entity's view of its shard.

Built-in entities get their services from ``EntityServices.provided``, and read through ``PersistentActor.__preload__``.
"""
