"""Executes the runs of a node, and their steps. Start with ``coordinator``.

- ``host`` gives each run in memory a ``coordinator``, which connects the workflow function to the ``step_dispatcher``
  and the ``progress_saver``. ``stalled_runs`` keeps the runs that wait for a silent partition from crowding out others.
- ``delivery`` chooses the function's next outcome, and ``waiting`` decides whether a waiting run stays in memory.
- The dispatcher has an ``open_step`` for each unfinished step: an ``entity_step``, a ``pooled_step``, a ``local_step``
  or a ``run_wait``. The last two share ``task_step``. ``child_start`` and ``child_cancel`` are entity steps too.
- ``retry_delays`` times the next attempt, and ``claims`` connects a step to a transaction of ``actorkit.sql``.
  ``late_steps`` keeps the steps that a deploy has delayed within the rates of their limits.
"""
