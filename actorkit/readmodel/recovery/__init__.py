"""Restores the published values that are missing or wrong, and stores checkpoints for a cold start.

- ``following``: reads the views that another node's program lacks from the journal.
- ``missing``: the values that cannot be computed or decoded.
- ``audit``: replaces values that this node would not compute.
- ``checkpoint_writer`` and ``checkpoint_loader``: store each shard's values, and load them in a cold start.
  ``checkpoint_rows`` has their stored form, and ``checkpoint_views`` selects the views that are safe to store.
"""
