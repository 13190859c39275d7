"""The map behind a view on one node, with its indexes and searches. Start reading at ``lww_map``.

- ``lww_map``: the last-writer-wins map. ``value_versions`` decides which value is the last.
- ``guards``: the checks before each read, and the turns of long reads.
- ``index`` and ``ordered``: the indexes behind ``View.find``.
- ``search``, ``pages``, ``totals`` and ``live_pages``: the plans, cursors, sums and followers behind ``View.select``.
- ``long_pages``: finds a costly page in slices, while the view changes.
- ``change_log``: the order of changes behind ``View.changes``.
"""
