"""The services that all runs of one node share. Start with ``services``, which holds them.

- ``cohorts`` advances ready runs together, and ``parking`` caches the executions of waiting runs.
- ``grace`` delays a hand-off for running steps, and ``quarantine`` finds a step that kills its node.
- ``pauses`` and ``pause_copy`` know the paused workflows, and ``versions`` chooses a new run's version.
- ``end_watcher``, ``answer_watcher`` and ``output_streamer`` serve callers that wait for a run on any node.
- ``factories`` tells whether two workflows of one name are the same.
- ``worker_links`` carries the traffic between runs, pools and workers.
- ``stopping`` keeps the permits of a terminated run until its attempts have stopped.
"""
