"""Notices when a running closure changes a variable of its workflow function. Does no I/O.

The workflow function may change its own variables after each outcome. So they are compared before it continues, and
copied again afterwards.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import chain, islice
from types import CellType
from typing import Final

from actorkit.errors import HoldRun
from actorkit.workflow.function.step_inputs import VALUES_MAX
from actorkit.workflow.function.variables import Memory, Snapshot

_COPIED_MAX: Final = 32
"""The variables of so many closures, oldest first, are copied after each outcome. This bounds its cost.

Those of any other closure are copied when it resumes, which may be after its tasks and threads have run.
"""


class Guards:
    """The running closures of one execution, and the copies of their variables."""

    def __init__(self) -> None:
        self.running: dict[object, Sequence[tuple[str, CellType]]] = {}
        self.snapshots: dict[object, Snapshot] = {}
        """The copies since the newest outcome, by closure. That of the oldest closures has the key ``None``."""
        self.agent_steps = 0
        """The number of an agent's open steps that may change its ``deps``. Those changes are stored, and allowed."""
        self.has_warned = False

    def check(self, *keys: object) -> None:
        """Raise ``HoldRun`` if a variable of these closures has changed."""
        for snapshot in () if self.agent_steps else filter(None, map(self.snapshots.get, keys)):
            for place, _, _ in snapshot.changes():
                raise HoldRun(
                    f"A closure has changed the workflow function's variable `{place}`. A replay does not call the "
                    "closure, so the change would be lost. Return the value, and assign it in the workflow function."
                )

    def copy(self, memory: Memory, key: object) -> None:
        """Copy those variables of a closure that have no copy yet."""
        if key not in self.snapshots:
            copied = self.snapshots[None].places if None in self.snapshots else ()
            variables = [(name, cell) for name, cell in self.running[key] if id(cell) not in copied]
            self.snapshots[key] = Snapshot(memory, variables, places_max=VALUES_MAX)

    def copy_again(self, memory: Memory) -> None:
        self.snapshots = {None: Snapshot(memory, self._of_oldest(), places_max=VALUES_MAX)}

    def copy_unwatched(self, memory: Memory, key: object) -> Snapshot:
        """Copy those variables of a closure that are not copied after each outcome."""
        watched = {id(cell) for _, cell in self._of_oldest()}
        variables = [(name, cell) for name, cell in self.running[key] if id(cell) not in watched]
        return Snapshot(memory, variables, places_max=VALUES_MAX)

    def _of_oldest(self) -> Iterator[tuple[str, CellType]]:
        return chain(*islice(self.running.values(), _COPIED_MAX))
