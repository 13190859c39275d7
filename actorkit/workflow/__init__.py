"""Workflows: durable execution of async functions.

Each run is stored by one entity. The node that owns the entity's shard executes the workflow function, and proposes the
outcomes of its steps to the entity. After a crash, the next owner replays the function from those outcomes. Start with
``execution``, then read ``entity`` and ``coordinator``.

The public API. These modules do not import ``entity``, which is slow to import:

- ``declaration`` (``@workflow``), ``run_context`` (``Run``), ``steps`` (``@step``), ``reference`` (``RunReference``),
  ``names``, ``asking`` (``Request``), ``dependencies``, ``hooks`` and ``settings``.

Executing one workflow function, without I/O:

- ``execution`` runs the function on a ``deterministic_loop``. It collects the steps that the function requests
  (``work``) and delivers their ``outcomes``, under the run's ``replay_rules``. ``step_names`` names the calls of
  entities and the transactions.
- ``compensations``, ``children``, ``generators`` and ``rejections`` handle sagas, child runs, async generators and the
  errors of other libraries.
- ``closures``, ``captures``, ``memory`` and ``requests`` check the steps that have no declared arguments.

Storing a run:

- ``entity`` has ``RunEntity``. Its ``events`` add up to its ``state``, and its handlers exchange ``messages``.
- ``transitions``, ``progress_events``, ``answers``, ``attributes`` and ``status`` hold parts of its logic, and
  ``steering`` locks out old nodes.
- ``calls`` makes typed calls to it. ``posted`` converts the commands that arrive through the inbox.
- ``beginnings``, ``identity``, ``causes`` and ``versions`` determine a new run's arguments, keys, trace and version.
- ``environment`` links the entity to its node. ``observing`` notifies schedules and limits.

Executing the runs of a node:

- ``host`` has ``RunHost``, which gives each run in memory a ``coordinator``. All runs share its ``services``.
- The coordinator connects the execution to the ``step_dispatcher``, to ``signals`` and to the ``progress_saver``. It
  recovers through ``replay``, and caches waiting executions in ``parking``. ``defects`` keeps cleanup steps from
  running after a bug.
- Replays that begin together share their ``history_reads``. Runs that are ready together advance in ``cohorts``.
- ``stalled_runs`` keeps the runs that wait for a silent partition from crowding out the others.
- The dispatcher has one of its ``jobs`` for each step. It runs ``attempts``, with their ``scope``, ``time_limit``,
  ``threads`` and ``django_connections``. ``failures`` classifies errors, and ``texts`` makes them storable. ``grace``
  delays a hand-off for running steps, and ``quarantine`` finds a step that kills its node.
- ``retries`` has the policy ``Retry``, and ``retry_delays`` times the next attempt.
- ``transactional`` and ``claims`` connect steps to the transactions of ``actorkit.sql``.
- ``pooled_steps`` follows the steps that run on workers, through the node's ``worker_links`` and with the messages in
  ``pools``. ``queueing`` checks their keys, and ``step_progress`` has ``progress()``.

Reading and operating runs:

- ``end_watcher`` waits for a run's result. ``part_streamer`` serves its streamed output (``parts``, ``stored_parts``).
- ``answer_watcher`` waits for the answer to a request. ``pause_list`` and ``pauses`` pause whole workflows.
- ``listing`` and ``stored_state`` read the journal without activating a run.
- ``rewinding`` plans a rewind, and ``rewound`` continues after one. ``retention`` and ``trimming`` remove old records.
- ``forking`` plans a fork, and ``fork_points`` replays its copied outcomes. ``descendants`` terminates a tree of runs.
"""
