"""Finds programs that do not fit their stored events, and states that differ from them.

- ``known_schemas``, ``pending``: the checks at start against the stored events and the pending messages.
- ``releases``: what the journal records of each release that has started.
- ``direct_changes``: catches handlers that change the state without an event. ``audit``: finds the rest later.
- ``trials``: catches ``@applies`` methods whose result depends on a clock, on randomness or on the order of a set.
- ``watch_time``: how much time ``direct_changes`` may take.
"""
