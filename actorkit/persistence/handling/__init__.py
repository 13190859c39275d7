"""Runs the calls of an active entity, and holds their answers until they are durable. Start reading at ``entity``.

- ``entity``: one activation, which runs handlers in order. ``services``: the objects that all entities share.
- ``snapshotting``: its snapshots and audits. ``paused_delivery``: a pause within a long batch of messages.
- ``appends``: from a decision to an ``Append``. ``stamps``: the hybrid logical clock.
- ``output_gate``: holds answers until they are durable.
- ``deduplication``: answers repeated calls, with ``keys``, ``key_filter``, ``key_reads`` and ``resent_calls``.
"""
