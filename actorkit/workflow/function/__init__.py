"""Executes one workflow function, without I/O. Start with ``execution``.

- ``execution`` runs the function on a ``deterministic_loop``, collects its steps and delivers their outcomes.
- ``tasks`` has the function's tasks. ``endings`` has the ways in which the function ends,
  and ``permits`` its blocks under a limit.
- ``signals`` and ``asking`` handle signals, timers and requests. ``rewound`` continues after a rewind.
- ``compensations``, ``children`` and ``generators`` handle sagas, child runs and async generators.
- ``closures``, ``captures``, ``variables`` and ``step_inputs`` check the steps that have no declared arguments.
"""
