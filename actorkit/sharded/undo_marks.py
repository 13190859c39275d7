"""The earlier states to which an instance can return. ``stored_state`` takes the marks, and returns to them.

A *mark* is an encoded state, together with the position of the instance's ``UnsavedReminders`` at that time. One is
taken before each handler. A failed handler returns to the latest mark.

Between saves a state may hold a wrong value, and so may a mark. The last save therefore falls back on the latest
*savable* mark. Only decoding shows whether a mark is savable, and that costs three encodings. So marks are checked
late, newest first, and a save makes the check unnecessary.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Any, Final, TypeAlias

from actorkit.logs import get_logger
from actorkit.persistence.state_records import STATE_MAX_BYTES
from actorkit.serialization.encoding import Encoding

_log = get_logger("actorkit.sharded")
_UNCHECKED_MAX: Final = 32
_NODE_UNCHECKED_MAX_BYTES: Final = 32 << 20
_MARK_OVERHEAD_BYTES: Final = 100
LAST_SAVE_MAX_BYTES: Final = 2 * STATE_MAX_BYTES
"""The last save has no caller to tell that the state is too large, so it has a higher limit."""

Mark: TypeAlias = tuple[bytes, int]
"""An encoded state, which is empty if the state cannot be encoded, and a value of ``UnsavedReminders.position``."""


class UndoMarks:
    """The marks of one instance."""

    __slots__ = ("_encoding", "_home", "_unchecked", "latest", "savable", "turn_name")

    def __init__(self, home: Any, encoding: Encoding, turn_name: str) -> None:
        self._home = home
        self._encoding = encoding
        self.latest: Mark = b"", 0
        """The mark to which a failed handler returns."""
        self.savable = self.latest
        """The latest mark that is known to be savable. ``check`` brings it up to date."""
        self._unchecked: list[tuple[bytes, int, str]] = []
        """The marks since the last check, each with the name of the turn that left its state."""
        self.turn_name = turn_name
        """The turn that began last. It has made any change since the latest mark."""

    def add(self, encoded: bytes, position: int) -> None:
        """Take a mark that may not be savable."""
        self.latest = encoded, position
        self._unchecked.append((encoded, position, self.turn_name))
        self._home.shared.unchecked.add(self, len(encoded) + _MARK_OVERHEAD_BYTES)
        if len(self._unchecked) >= _UNCHECKED_MAX:
            self.check()

    def add_savable(self, encoded: bytes, position: int) -> None:
        """Take a mark that is known to be savable. It replaces all earlier ones."""
        self.latest = self.savable = encoded, position
        if self._unchecked:
            self.drop_unchecked()

    def check(self) -> None:
        """Find the latest savable mark, and warn of the turn that spoiled the state after it."""
        fault: tuple[object, str] | None = None
        for encoded, position, turn_name in reversed(self._unchecked):
            if not 0 < len(encoded) <= LAST_SAVE_MAX_BYTES:
                fault = "the state cannot be encoded, or is too large", turn_name
                continue
            try:
                self._encoding.decode(encoded)
            except Exception as error:  # noqa: BLE001 - the checks of the user's classes may raise anything
                fault = str(error), turn_name
            else:
                self.savable = encoded, position
                break
        self.drop_unchecked()
        if fault is not None:
            self.warn_unsavable(*fault)

    def drop_unchecked(self) -> None:
        self._unchecked.clear()
        self._home.shared.unchecked.remove(self)

    def warn_unsavable(self, why: object, turn_name: str) -> None:
        """Warn that a turn has left a state which cannot be saved. A node warns once for each class."""
        home = self._home
        if home.pid.type not in home.shared.warned:
            home.shared.warned.add(home.pid.type)
            hint = "Correct that handler or the declared type. If the instance stops now, it can lose changes."
            _log.warning("sharded.state_unsavable", actor=str(home.pid), after=turn_name, why=str(why), hint=hint)


class UncheckedMarks:
    """Bounds the memory that the unchecked marks of a node's instances take, by checking the oldest."""

    def __init__(self) -> None:
        self._sizes: OrderedDict[UndoMarks, int] = OrderedDict()
        self._total_bytes = 0

    def add(self, marks: UndoMarks, size_bytes: int) -> None:
        self._sizes[marks] = self._sizes.get(marks, 0) + size_bytes
        self._total_bytes += size_bytes
        while self._total_bytes > _NODE_UNCHECKED_MAX_BYTES:
            next(iter(self._sizes)).check()

    def remove(self, marks: UndoMarks) -> None:
        self._total_bytes -= self._sizes.pop(marks, 0)
