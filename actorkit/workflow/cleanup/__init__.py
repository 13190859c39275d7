"""Terminates runs and removes old records.

- ``retention`` removes the records that ``trimming`` selects.
- ``descendants`` terminates a tree of runs.
"""
