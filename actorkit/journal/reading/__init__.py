"""Searches and look-ups that work on any store.

- ``listing``: lists streams with or without the deleted ones. ``browsing``: searches for the console.
- ``events``: finds single records in a stream or a log.
- ``run_search``: finds runs by their attributes. ``removed_ids``: counts removed runs.
- ``identity``: tells journals apart.
"""
