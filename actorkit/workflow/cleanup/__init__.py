"""Terminates runs, and deletes finished ones.

- ``expiry`` deletes the runs whose ``keep=`` period has passed, for ``actorkit.sharding.retention``.
- ``descendants`` terminates a tree of runs.
"""
