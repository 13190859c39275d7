"""A program in today's Python behaves like the same program in the older spelling.

That covers ``frozendict``, ``type`` aliases, generic bases, sentinels, deferred annotations and lazy imports.
``tests/catalogue`` runs its programs in both spellings, and ``tests/compatibility`` has the upgrade.
"""
