"""Computes published values from the journal. Start reading at ``journal_reader``.

- ``journal_reader``: replays entities to compute their published values. ``followed_states`` is its cache.
- ``catching_up``: decides what a shard's new owner must read from the journal.
- ``repair``: replays all entities of a type, after an audit has found a wrong value.
"""
