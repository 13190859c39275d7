"""Replays the copied outcomes of a fork under the id, the seed and the clock of the run that produced them. No I/O.

The identity changes just before the function reacts to a segment's last outcome. So the step that it requests next,
which is the one to run again, already has the fork's id in its arguments.
"""

from __future__ import annotations

from functools import partial
from itertools import pairwise
from typing import Any, cast

from actorkit.ids import PersistenceId
from actorkit.workflow.events import Began, Segment
from actorkit.workflow.function.execution import FunctionExecution
from actorkit.workflow.model.attributes import FORK_OF
from actorkit.workflow.run_context import Run


def new_run(execution: FunctionExecution, pid: PersistenceId, began: Began) -> Run:
    """Return the ``Run`` for an execution that has not started."""
    if not began.segments:
        execution.is_forked = began.attributes is not None and FORK_OF in began.attributes
        return Run(execution, pid.id, began.version, began.seed)
    first, own = began.segments[0], Segment(pid.id, began.seed, began.now_us, 0, False, True)
    execution.loop.begin_as(f"{pid.type}/{first.id}", first.began_us)
    execution.is_forked = first.is_fork
    run = Run(execution, first.id, began.version, first.seed)
    execution.fork_points = {
        old.until: partial(_cross, execution, run, old, new) for old, new in pairwise((*began.segments, own))
    }
    return run


def _cross(execution: FunctionExecution, run: Run, old: Segment, new: Segment) -> None:
    execution.is_forked = True
    execution.loop.skip_to(new.began_us)
    # The id is final for users.
    cast("Any", run).id = new.id
    run.__reseed__(new.seed)
    if not old.hands_over:
        execution.compensations.disown_finished()
