"""The table of step outcomes in the user's database, on PostgreSQL and SQLite."""

from __future__ import annotations

from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import contextmanager
from hashlib import blake2b
from typing import Any, Final, NamedTuple, TypeAlias

from actorkit.errors import HoldRun

CREATE_STATEMENTS: Final = (
    """CREATE TABLE IF NOT EXISTS actorkit_step_outcomes (
    journal TEXT NOT NULL,
    step_key TEXT NOT NULL,
    run TEXT NOT NULL,
    history BIGINT NOT NULL,
    result BYTEA,
    rejection BYTEA,
    keep_s BIGINT NOT NULL,
    check_at_s BIGINT NOT NULL,
    has_ended BOOLEAN NOT NULL DEFAULT FALSE,
    PRIMARY KEY (step_key, journal)
)""",
    # No index begins with the journal. Without statistics, PostgreSQL would scan it to find a key.
    "CREATE INDEX IF NOT EXISTS actorkit_step_outcomes_due ON actorkit_step_outcomes (check_at_s)",
)
"""The SQL statements that create the table of step outcomes, on PostgreSQL and SQLite. Use them in a migration."""

_CHECK_EVERY_S: Final = 86_400
_ROW: Final = "journal = :journal AND step_key = :key"
_UNDEFINED_TABLE, _INSUFFICIENT_PRIVILEGE = "42P01", "42501"

Execute: TypeAlias = Callable[[str, Mapping[str, object]], Sequence[Sequence[Any]]]
"""Executes a statement with ``:name`` parameters, and returns its rows."""


class Entry(NamedTuple):
    """A step's row, without the outcome."""

    journal: str
    key: str
    run: str
    history: int
    keep_s: int
    now_s: int


class Outcome(NamedTuple):
    """A step's encoded result or rejection."""

    result: bytes | None = None
    rejection: bytes | None = None


class NoTable(Exception):
    """The table has not been created yet."""


class Table:
    """The table, within one open transaction."""

    def __init__(self, dialect: str, execute: Execute) -> None:
        if dialect not in ("postgresql", "sqlite"):
            raise HoldRun(f"A step's transaction needs PostgreSQL or SQLite, not {dialect}. Use an ordinary step.")
        self._is_postgres = dialect == "postgresql"
        self._execute = execute

    def create(self) -> None:
        try:
            if self._is_postgres:
                # IF NOT EXISTS fails if two transactions create the table at once.
                self._execute(f"SELECT pg_advisory_xact_lock({_lock('actorkit_step_outcomes')})", {})
            for statement in CREATE_STATEMENTS:
                self._execute(statement, {})
        except Exception as error:
            if _sqlstate(error) != _INSUFFICIENT_PRIVILEGE:
                raise
            raise HoldRun(
                "The table actorkit_step_outcomes is missing, and this database role cannot create it. Run "
                "actorkit.sql.CREATE_STATEMENTS in a migration, and then resume the run."
            ) from error

    def claim(self, entry: Entry) -> Outcome | None:
        """Insert the step's row, which excludes all other attempts. If the step has an outcome, return that instead."""
        values = {**entry._asdict(), "at_s": entry.now_s + _CHECK_EVERY_S, "lock": _lock(entry.journal + entry.key)}
        # The primary key alone would be safe, but would make this attempt wait for a frozen one without a bound.
        is_free = "pg_try_advisory_xact_lock(:lock)" if self._is_postgres else "TRUE"
        with _existing():
            if self._execute(
                "INSERT INTO actorkit_step_outcomes (journal, step_key, run, history, keep_s, check_at_s) "
                f"SELECT :journal, :key, :run, :history, :keep_s, :at_s WHERE {is_free} "
                "ON CONFLICT DO NOTHING RETURNING 1",
                values,
            ):
                return None
        # A restore may have reopened a run that had ended.
        rows = self._execute(
            f"UPDATE actorkit_step_outcomes SET has_ended = FALSE, history = :history WHERE {_ROW} "
            "RETURNING result, rejection",
            values,
        )
        if not rows:
            raise TimeoutError("An earlier attempt of this step still has its transaction open.")
        return Outcome(*(None if value is None else bytes(value) for value in rows[0]))

    def store(self, entry: Entry, outcome: Outcome) -> bool:
        """Complete the claimed row. Return False if the claim is gone."""
        return bool(
            self._execute(
                "UPDATE actorkit_step_outcomes SET result = :result, rejection = :rejection "
                f"WHERE {_ROW} AND result IS NULL AND rejection IS NULL RETURNING 1",
                {**entry._asdict(), **outcome._asdict()},
            )
        )

    def take_due(self, journal: str, now_s: int, limit: int) -> Sequence[Sequence[Any]]:
        """Return the key, run and history of rows to check. They are not due again for a day, also for other nodes."""
        unlocked = "FOR UPDATE SKIP LOCKED" if self._is_postgres else ""
        with _existing():
            return self._execute(
                "WITH due AS MATERIALIZED (SELECT step_key FROM actorkit_step_outcomes "
                f"WHERE journal = :journal AND check_at_s <= :now_s ORDER BY check_at_s LIMIT {limit} {unlocked}) "
                "UPDATE actorkit_step_outcomes SET check_at_s = :at_s "
                "WHERE journal = :journal AND step_key IN (SELECT step_key FROM due) RETURNING step_key, run, history",
                {"journal": journal, "now_s": now_s, "at_s": now_s + _CHECK_EVERY_S},
            )

    def retire(self, journal: str, now_s: int, keys: Sequence[str]) -> None:
        """Mark these due rows as ended, and delete those that were marked before, at least ``keep_s`` ago."""
        named = {f"key{number}": key for number, key in enumerate(keys)}
        rows = f"journal = :journal AND step_key IN ({', '.join(f':{name}' for name in named)})"
        values = {"journal": journal, "now_s": now_s, **named}
        self._execute(f"DELETE FROM actorkit_step_outcomes WHERE has_ended AND {rows}", values)
        self._execute(
            f"UPDATE actorkit_step_outcomes SET has_ended = TRUE, check_at_s = :now_s + keep_s WHERE {rows}", values
        )


@contextmanager
def _existing() -> Generator[None]:
    try:
        yield
    except Exception as error:
        if _sqlstate(error) == _UNDEFINED_TABLE or str(error.__cause__).startswith("no such table"):
            raise NoTable("The table actorkit_step_outcomes does not exist.") from error
        raise


def _sqlstate(error: Exception) -> object:
    return getattr(error.__cause__, "sqlstate", None) or getattr(error.__cause__, "pgcode", None)


def _lock(name: str) -> int:
    return int.from_bytes(blake2b(name.encode(), digest_size=8).digest()) >> 1
