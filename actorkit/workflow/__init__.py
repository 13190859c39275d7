"""Workflows: durable execution of async functions.

Read in this order:

- ``declaration``, ``run``, ``steps``, ``reference``: the API.
- ``execution`` runs one workflow function on a ``function_loop`` and gives it ``outcomes``. It does no I/O.
- ``history`` is the entity that stores a run; ``records`` has its events and its state.
- ``runner`` makes a ``coordinator`` for each run in memory. The drive connects the execution to ``dispatching`` (steps),
  ``signals`` and ``saving``.
"""
