"""Keeps one projection up to date. Start reading at ``projector``.

- ``layout``: creates the tables at the start. ``handler_code``: notices changed handlers.
- ``builds``: chooses the stored version of a ``Table`` for its code.
- ``projector``, ``ordered``: apply each event once, shard by shard or in causal order.
- ``feed``: gives the tables that have caught up one read and one transaction.
- ``sink``, ``calls``: deliver each event to another system, and hand a shard over without repeating one.
- ``sink_start``: refuses a sink that has lost its position.
- ``health``: decides whether a projection may continue. ``rollbacks``: shows an earlier version again.
- ``wholeness``: decides what queries may read. ``retirement``: drops old versions.
- ``losses``: stops a reader before events that retention has removed.
- ``letters``, ``token_letters``: dead letters. ``deletions``: removes what is left of deleted entities.
- ``gauges``, ``spans``: metrics and tracing.
"""
