"""Starts entities, and starts them again after a failure. Start reading at ``activation``.

- ``activation``: recovers entities in batches, and hands them their waiting calls.
- ``warm_states``: the states that a shard's next owner loads before the hand-off.
- ``reconciliation``: sorts out the held answers after a failed commit or handler.
"""
