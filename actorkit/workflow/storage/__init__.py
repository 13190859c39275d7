"""The entity that stores a run. Start with ``entity``.

- ``transitions``, ``progress_events`` and ``status`` hold parts of its logic.
- ``calls`` makes typed calls to the entity, and ``environment`` links it to its node.
- ``pause_list`` is the entity that lists the paused workflows.
- ``listing``, ``stored_state`` and ``stored_output`` read the journal without activating a run.
"""
