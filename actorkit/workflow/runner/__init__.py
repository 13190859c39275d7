"""Executes the runs of a node, and their steps. Start with ``coordinator``.

- ``host`` gives each run in memory a ``coordinator``, which connects the workflow function to the ``step_dispatcher``
  and the ``progress_saver``. ``stalled_runs`` keeps the runs that wait for a silent partition from crowding out others.
- The dispatcher has an ``open_step`` for each unfinished step, and ``retry_delays`` times the next attempt.
- ``attempts`` runs a step on this node, and ``claims`` connects it to a transaction of ``actorkit.sql``.
- ``pooled_steps`` follows the steps that run on workers.
"""
