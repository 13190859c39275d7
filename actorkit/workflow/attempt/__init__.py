"""Calls a step function, on a node or a worker. Start with ``work``, then read ``invocation``.

- An attempt has a ``scope``, a ``time_limit``, ``hooks`` and ``dependencies`` (``step_region`` is the built-in one).
- ``threads`` and ``django_connections`` serve plain ``def`` steps. ``step_progress`` has ``progress()``.
- ``retries`` has the policy ``Retry``. ``dropped_calls`` notices a missing ``await``, also in workflow functions.
- ``pools`` and ``transactional`` are the interfaces to ``actorkit.workers`` and ``actorkit.sql``.
"""
