"""Who may reach a run.

A run's id is its idempotency key, but all users share the ids. So a run belongs to the user in one of its attributes.
"""

from collections.abc import Awaitable, Callable
from typing import Any

from actorkit.errors import CallError, OutcomeUnknown, Rejected
from actorkit.http.access import Allow, check_secret
from actorkit.problems import Problem
from actorkit.workflow.model.attributes import OWNER
from actorkit.workflow.model.messages import RunStatus
from actorkit.workflow.reference import RunReference

type _Run = RunReference[..., Any]


async def status_if_owned(allow: Allow, run: _Run, *, is_start: bool = False) -> RunStatus:
    """Return the run's status. Raises a ``Problem`` unless the run is open to this user."""
    status = await run.status()
    if status.phase and (allow.any_run or status.attributes.get(OWNER) == allow.user):
        return status
    if status.phase and is_start:
        raise Problem(409, "run-id-taken", "Another run has this id. Use a new id.")
    raise Problem(404, "no-such-run", "There is no run of this id, or it belongs to another user.")


async def start_owned(allow: Allow, run: _Run, id: str, start: Callable[[_Run], Awaitable[object]]) -> RunStatus:
    """Start the run for this user, and return its status. Raises a ``Problem`` if the id is another user's."""
    check_secret(allow, "a run's id", id)
    try:
        await start(run.with_attributes(**{OWNER: allow.user}))
    except Rejected as error:
        if type(error) is Rejected:  # Only the owner may learn that the run has other arguments.
            await status_if_owned(allow, run, is_start=True)
        raise
    try:
        return await status_if_owned(allow, run, is_start=True)
    except CallError as error:  # Its own text would say that nothing was executed.
        raise OutcomeUnknown(run.name, "the run exists, but its status is unknown") from error
