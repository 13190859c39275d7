"""Works from the stored history of a run. Start with ``replay``.

- Replays that begin together share their ``history_reads``. ``defects`` keeps cleanup steps from running after a bug.
- ``rewinding`` plans a rewind. ``forking`` plans a fork, and ``fork_points`` replays its copied outcomes.
"""
