"""The special handling of steps and outcomes in a run whose history was rewound. Pure."""

from __future__ import annotations

from typing import Any

import msgspec

from actorkit.workflow.execution import FunctionExecution
from actorkit.workflow.outcomes import StepOutcome
from actorkit.workflow.work import Step

__all__ = ["AfterRewind"]


class AfterRewind:
    """Filters the steps and outcomes that pass between the execution of a rewound run and its dispatcher."""

    def __init__(self, dropped_ends: dict[str, bytes]) -> None:
        self._dropped_ends = dropped_ends
        self._withheld: list[Step[Any]] = []

    def admit(self, execution: FunctionExecution, asked: list[Step[Any]]) -> list[Step[Any]]:
        """Return the steps that may start.

        A step in a block that waits for a new permit is returned by a later call.
        """
        steps, self._withheld = self._withheld + asked, []
        admitted: list[Step[Any]] = []
        for step in steps:
            # The dispatcher stops an abandoned step without starting it.
            would_run = step.is_needed or not step.is_abandoned
            waits = would_run and not execution.suspended.isdisjoint(step.scopes)
            (self._withheld if waits else admitted).append(step)
        return admitted

    def forget_steps(self) -> None:
        """Forget the withheld steps, before all open steps are given to ``admit`` again."""
        self._withheld = []

    def restored(self, outcome: StepOutcome) -> StepOutcome:
        """Return ``outcome``, or the child's end from before the rewind if retention has since removed the child."""
        reply = self._dropped_ends.get(outcome.name) if outcome.rejection and not outcome.digest else None
        return outcome if reply is None else msgspec.structs.replace(outcome, reply=reply, rejection=b"")
