"""Workflows: durable execution of async functions.

Each run is stored by one entity. The node that owns the entity's shard executes the workflow function, and proposes the
outcomes of its steps to the entity. After a crash, the next owner replays the function from those outcomes. Start with
``function.execution``, then read ``storage.entity`` and ``runner.coordinator``.

Each layer imports only the layers below it:

- ``runner`` executes the runs of a node, and their steps.
- ``per_node`` has the services that all runs of a node share.
- ``cleanup`` terminates runs, and deletes finished ones.
- ``replaying`` works from a stored history: replays, rewinds and forks.
- The API: ``declaration`` (``@workflow``), ``run_context`` (``Run``), ``steps`` (``@step``), ``reference``
  (``RunReference``), ``background_jobs``, ``names`` and ``posted`` (commands from the inbox). These modules do not
  import ``storage.entity`` when they are loaded, because that is slow.
- ``function`` executes one workflow function, without I/O.
- ``storage`` has the entity that stores a run.
- ``attempt`` calls a step function, on a node or a worker.
- ``model`` has the values and rules.
- ``events``, ``output`` and ``settings`` are the foundations.
"""
