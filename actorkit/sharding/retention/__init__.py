"""Retention: removes the records of the journal that have expired, and that no retry can still need.

Start reading at ``retention``, which has the background tasks. They remove the records that ``trimming`` selects.
``sweeper`` has their base classes, ``old_events`` the tasks for ``keep`` and ``keep_deleted``, and ``latest_states``
the task for a ``StateActor``.
``removed_events`` tells projections what is gone.
This package knows no workflows: ``workflow.cleanup.expiry`` supplies the sweeper for runs, and reads their states.
"""
