"""The version of the rules by which actorkit replays a workflow function. Each history stores its version."""

from typing import Final

RULES: Final = 6
"""The replay rules of new runs. Raise the number when the engine makes the same function ask for other steps.

1. An awaited child run is never cancelled, and its compensation gets the reply of ``start``. An async generator that
   the function drops is closed outside of the run.
2. An awaited child run is cancelled with its parent and compensated with its result. Async generators are closed in
   the run. ``as_completed`` rejects coroutines that have no order.
3. ``publish`` in the workflow function publishes, as ``Run.publish`` does. A closure that changes a variable of the
   workflow function holds the run.
4. A cancellation waits for the cleanup after an earlier one. A signal that came in time beats a deadline that had
   passed when its wait began. The function computes in the node's ``decimal`` context.
5. A run that fails compensates a step that was rejected in an exception group. The condition of a ``while`` loop is no
   cleanup.
6. An abandoned start cancels its child. A dropped call holds the run, and so does the start of a finished child of an
   earlier round whose id is made from the run's. A step that was rejected in an exception group makes a failing run
   stuck if its compensation takes a result.
"""
COMMON_RULES: Final = 3
"""The rules of releases 0.3.0 to 0.7.0. ``Began`` stores later ones in a field of their own."""
