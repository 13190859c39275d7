"""Notices when a running closure changes a variable of its workflow function. Does no I/O.

The workflow function may change its own variables after each outcome. So they are compared before it continues, and
copied again afterwards.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain, islice
from types import CellType
from typing import Final

from actorkit.errors import HoldRun
from actorkit.workflow.function.step_inputs import VALUES_MAX
from actorkit.workflow.function.variables import Memory, Snapshot

_COPIED_MAX: Final = 32
"""The variables of so many closures, oldest first, are copied again. This bounds the cost of an outcome."""


class Guards:
    """The running closures of one execution, and the copies of their variables."""

    def __init__(self) -> None:
        self.running: dict[object, Sequence[tuple[str, CellType]]] = {}
        self.snapshots: dict[object, Snapshot] = {}
        """The copy that each closure is compared with. Those that began before the newest outcome share one."""
        self.agent_steps = 0
        """The number of an agent's open steps that may change its ``deps``. Those changes are stored, and allowed."""

    def check(self, *keys: object) -> None:
        """Raise ``HoldRun`` if a variable of these closures has changed."""
        for snapshot in () if self.agent_steps else {self.snapshots[key] for key in keys if key in self.snapshots}:
            for place, _, _ in snapshot.changes():
                raise HoldRun(
                    f"A closure has changed the workflow function's variable `{place}`. A replay does not call the "
                    "closure, so the change would be lost. Return the value, and assign it in the workflow function."
                )

    def copy_again(self, memory: Memory) -> None:
        oldest = dict(islice(self.running.items(), _COPIED_MAX))
        self.snapshots = dict.fromkeys(oldest, Snapshot(memory, chain(*oldest.values()), places_max=VALUES_MAX))
