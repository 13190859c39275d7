"""Terminates runs, and deletes finished ones.

- ``expiry`` deletes the runs whose ``keep=`` period has passed, for ``actorkit.retention``.
- ``descendants`` terminates a tree of runs.
"""
