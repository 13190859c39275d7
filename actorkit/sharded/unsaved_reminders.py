"""The reminders that an instance has set or cancelled since its last save. ``stored_state`` saves them with the state.

The changes form a log. A *position* in that log is the total size of the changes up to there, so it only grows. A save
and an undo mark each note the position at which they encoded the state. The save then writes only the changes up to its
position, and an undo drops the changes after the mark's.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from actorkit.errors import ValueTooLarge
from actorkit.journal.protocols import Reminder
from actorkit.logs import get_logger
from actorkit.persistence.messages import RING_NAME
from actorkit.sharded.turn import TurnKind

_log = get_logger("actorkit.sharded")
_REMINDERS_MAX_BYTES: Final = 400_000
"""A state and its unsaved reminders must fit into the arguments of one call."""


class UnsavedReminders:
    """One instance's changes to its reminders. A change without a call is a cancellation."""

    __slots__ = ("_home", "_saved_position", "changes", "deferred", "position", "ringing")

    def __init__(self, home: Any) -> None:
        self._home = home
        self.changes: dict[int, Reminder] = {}
        """The unsaved changes, each under the position at which it ends."""
        self.position = 0
        """The end of the log."""
        self._saved_position = 0
        """The changes up to here have been saved or dropped."""
        self.ringing: str | None = None
        """The name of the reminder that is being delivered, until the actor replaces or cancels it."""
        self.deferred: dict[str, Reminder] = {}
        """The reminders that ``started`` has set again while their deliveries waited. Each delivery sets its own."""

    def add(self, change: Reminder, schedule_save: Callable[[], None]) -> None:
        """Append a change. Before the first unsaved one, call ``schedule_save``, which may refuse it by raising."""
        # Encoding refuses a name that would fail every later save. A time and the framing take at most 20 bytes.
        end = self.position + len(change.name.encode()) + len(change.call) + 20
        if end - self._saved_position > _REMINDERS_MAX_BYTES:
            raise ValueTooLarge(
                f"The unsaved reminders of {self._home.pid} exceed {_REMINDERS_MAX_BYTES:,} bytes. Await "
                "self.save() between them, or give their commands smaller arguments."
            )
        if self._displaces_delivery(change):
            self.deferred[change.name] = change
            return
        self.deferred.pop(change.name, None)
        if not self.changes:
            schedule_save()
        self.position = end
        self.changes[end] = change
        if change.name == self.ringing:
            self.ringing = None

    def up_to(self, position: int) -> list[tuple[Any, ...]]:
        """Return the changes up to a position, in the form that the keeper takes."""
        return [tuple(each) for end, each in self.changes.items() if end <= position]

    def note_saved(self, position: int) -> None:
        """Drop the changes up to a position, because a save has dealt with them."""
        self._saved_position = position
        self.changes = {end: each for end, each in self.changes.items() if end > position}

    def undo_after(self, position: int) -> None:
        self.changes = {end: each for end, each in self.changes.items() if end <= position}

    def clear(self) -> None:
        """Drop everything, because a deletion has removed all reminders."""
        self.changes = {}
        self._saved_position = self.position
        self.ringing = None
        self.deferred.clear()

    def _displaces_delivery(self, change: Reminder) -> bool:
        """A reminder that each start puts off would wake its actor again and again, and never run."""
        home = self._home
        if home.turn is None or home.turn.kind is not TurnKind.STARTED or change.at_us <= home.services.clock.wall_us():
            return False
        return any(call.handler.name == RING_NAME and call.args[0] == change.name for call in home.waiting_calls())

    def warn_if_put_off(self, name: str, delay_s: float) -> None:
        """Warn once if ``started`` sets a reminder for a time by which the actor may have started again."""
        home = self._home
        if home.turn is None or home.turn.kind is not TurnKind.STARTED:
            return
        if delay_s > home.type.idle_s and home.pid.type not in home.shared.warned_of_reminders:
            home.shared.warned_of_reminders.add(home.pid.type)
            hint = (
                "Each start replaces this reminder, so it never runs while calls keep starting the actor. Keep its "
                "time in the state, and pass that as at=. To put it off on purpose, pass at= with a new time."
            )
            _log.warning("sharded.reminder_put_off", actor=str(home.pid), reminder=name, hint=hint)
