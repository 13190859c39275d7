"""Keeps one projection up to date. Start reading at ``projector``.

- ``layout``: creates the tables at the start. ``handler_code``: notices changed handlers.
- ``builds``: chooses the stored version for the code. ``lineage``: runs a rebuilt version beside it.
- ``projector``, ``ordered``: apply each event once, shard by shard or in causal order.
- ``feed``: gives the tables that have caught up one read and one transaction.
- ``sink``, ``calls``: deliver each event to another system, and hand a shard over without repeating one.
- ``sink_start``: refuses a sink that has lost its position.
- ``health``: decides whether a projection may continue. ``problems``: the reasons why not.
- ``showing``: switches the SQL views. ``leases``: tells which versions are running.
- ``wholeness``: decides what queries may read. ``retirement``: drops old versions.
- ``losses``: stops a reader before events that retention has removed.
- ``letters``, ``token_letters``: dead letters. ``deletions``: removes what is left of deleted entities.
- ``gauges``, ``spans``: metrics and tracing.
"""
