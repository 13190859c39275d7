"""The record of one version of a projection, and the phases that it goes through. Pure."""

from collections.abc import Sequence
from enum import Enum, StrEnum, auto
from typing import Final

import msgspec

EVENTS_REMOVED: Final = "events_removed"
"""The reason of a stop that an operator ends by accepting the loss, or by carrying rows over."""
DROPPED: Final = "dropped"
"""The reason of a stop after a table or the cursors were deleted by hand."""


class Phase(StrEnum):
    FILLING = "filling"
    COMPLETE = "complete"
    PAUSED = "paused"
    STOPPED = "stopped"


class Step(Enum):
    CATCH_UP = auto()
    PAUSE = auto()
    RESUME = auto()
    STOP = auto()
    RESTART = auto()
    """An operator has decided how the version goes on."""


_TRANSITIONS: Final = {
    (Phase.FILLING, Step.CATCH_UP): Phase.COMPLETE,
    (Phase.FILLING, Step.PAUSE): Phase.PAUSED,
    (Phase.FILLING, Step.RESUME): Phase.FILLING,
    (Phase.FILLING, Step.STOP): Phase.STOPPED,
    (Phase.FILLING, Step.RESTART): Phase.FILLING,
    (Phase.COMPLETE, Step.PAUSE): Phase.PAUSED,
    (Phase.COMPLETE, Step.RESUME): Phase.FILLING,
    (Phase.COMPLETE, Step.STOP): Phase.STOPPED,
    (Phase.COMPLETE, Step.RESTART): Phase.FILLING,
    (Phase.PAUSED, Step.PAUSE): Phase.PAUSED,
    (Phase.PAUSED, Step.RESUME): Phase.FILLING,
    (Phase.PAUSED, Step.STOP): Phase.STOPPED,
    (Phase.PAUSED, Step.RESTART): Phase.PAUSED,
    (Phase.STOPPED, Step.RESTART): Phase.FILLING,
}


class Loss(msgspec.Struct, frozen=True):
    """The removed events up to these positions of the shards, and those of dead letters from before this time."""

    time_s: float = 0
    positions: dict[int, int] = {}

    def covers(self, shard: int, position: int) -> bool:
        return position <= self.positions.get(shard, 0)

    def __or__(self, other: Loss) -> Loss:
        larger = {shard: at for shard, at in other.positions.items() if not self.covers(shard, at)}
        return Loss(max(self.time_s, other.time_s), self.positions | larger)


class Lease(msgspec.Struct, frozen=True):
    """One process's statement that it runs a version."""

    since_s: float
    until_s: float
    is_node: bool


class Code(msgspec.Struct, kw_only=True):
    """The code that has computed a version's rows. Events and handlers are named ``type/event``."""

    digests: dict[str, dict[str, str]] = {}
    """The hash of each handler, under each version of Python that has run it."""
    mixed: set[str] = set()
    """The handlers that have changed while the rows were computed."""
    values: dict[str, set[str]] = {}
    """Short hashes of the values that the handlers read, by name."""
    files: str = ""
    """The hash of the handlers' source files at the last start."""


class Version(msgspec.Struct, kw_only=True):
    """All that is stored about a version, apart from its cursors and dead letters. A new field needs a default."""

    name: str
    version: int
    declared: int
    """The version in the class line."""
    origin: int
    """The first of the versions that rebuilds have made of each other. All have the same code."""
    tables: list[str]
    """The names of its views. A sink has none."""
    journal: str = ""
    """The id of the journal that it follows. If it is empty, the next process sets it."""
    database: str = ""
    """A random id. Nodes that read different ids use different databases."""
    created_s: float = 0

    phase: Phase = Phase.FILLING
    stopped: str = ""
    """The reason for ``Phase.STOPPED``."""
    problem: str = ""
    """The last problem that a process has reported."""
    is_built: bool = False
    """True once it has caught up."""
    leases: dict[str, Lease] = {}

    shown: bool = False
    is_shown_by_node: bool = False
    """True if a node has last switched the views to it, rather than a separate process."""
    replaces: int = 0
    """The version with other code that the views showed before it."""
    is_rolled_back: bool = False
    """True if earlier code has started since its own. Commands then mean that code."""
    cause: str = ""
    """The reason why it was built."""

    is_table: bool = False
    """True for a ``Table``."""
    ordered: bool = False
    keeps_rows: bool = False
    """True if it decides for itself what a deletion does to its rows."""
    follows_state: bool = False
    parent_key: str | None = None
    """The column with the entity's id, in a ``Table`` with a child key."""
    json_columns: dict[str, str] | None = None
    """The base types of the columns in ``json_columns.py``. ``None`` if only release 0.1.1 has run it."""

    code: Code = msgspec.field(default_factory=Code)
    handled: set[str] = set()
    """The events that any release of it handles."""
    skipped: set[str] = set()
    """The events, and the fields of events, that it has passed unread."""
    lists_skipped: bool = True
    """False if ``skipped`` lacks what release 0.4.0 has passed."""

    has_retention: bool = False
    """True if one of its entity types has or had ``keep`` or ``keep_deleted``."""
    has_keep: bool = False
    loss: Loss = Loss()
    """The loss for which it has stopped."""
    accepted: Loss = Loss()
    """The loss without which it goes on."""
    lacks_events: bool = False
    """True if it has accepted a loss, or has copied rows from a version that lacks events."""
    carried: Loss = Loss()
    """The loss for which it copies rows from the version ``carried_from``."""
    carried_from: int = 0
    has_copied_rows: bool = False
    """True if some rows may include events beyond the cursors. See ``kept.TAKEN_OVER``."""

    converted: str = ""
    """The hash of the column ``events`` that this record includes. See ``earlier_releases``."""

    def take(self, step: Step) -> bool:
        """Changes the phase. Returns False, and changes nothing, if the present phase has no such step."""
        phase = _TRANSITIONS.get((self.phase, step))
        if phase is None:
            return False
        self.phase = phase
        if step is Step.RESTART:
            self.stopped = ""
            self.problem = ""
        return True

    def stop(self, reason: str, problem: str) -> None:
        if self.take(Step.STOP):
            self.stopped = reason
            self.problem = problem

    @property
    def types(self) -> set[str]:
        """The entity types that it reads."""
        return {name.partition("/")[0] for name in self.handled}

    def live_leases(self, now_s: float) -> dict[str, Lease]:
        return {process: lease for process, lease in self.leases.items() if lease.until_s > now_s}


def shown_of(versions: Sequence[Version]) -> Version | None:
    return next((each for each in versions if each.shown), None)


def numbered(versions: Sequence[Version], number: int) -> Version | None:
    return next((each for each in versions if each.version == number), None)


def previous_version(versions: Sequence[Version]) -> int:
    """Returns the version that a rollback would return to, or 0. Release 0.10.0 does not record it."""
    shown = shown_of(versions)
    if shown is None:
        return 0
    earlier = [each.version for each in versions if each.version < shown.origin and each.is_built]
    return shown.replaces or max(earlier, default=0)


def replaced_versions(versions: Sequence[Version], now_s: float) -> set[tuple[str, int]]:
    """Returns the name and number of each version that another one has taken over from, and that no process runs."""
    newest: dict[str, int] = {}
    for each in versions:
        newest[each.name] = max(each.version, newest.get(each.name, 0))
    return {
        (each.name, each.version)
        for each in versions
        if (each.version < newest[each.name] or each.is_rolled_back) and not (each.shown or each.live_leases(now_s))
    }
