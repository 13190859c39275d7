"""The reasons why a projection cannot go on, and the remedies that their reports name."""

from collections.abc import Mapping
from contextlib import nullcontext
from typing import Final, NamedTuple

from sqlalchemy.ext.asyncio import AsyncEngine

from actorkit.errors import ConfigurationError
from actorkit.journal.protocols import Store
from actorkit.journal.reading.identity import is_journal
from actorkit.projection.database.progress import Progress
from actorkit.projection.database.versions import EVENTS_REMOVED, Version
from actorkit.projection.logs.cursors import BrokenLog
from actorkit.projection.logs.reading import check_cursors, heads_of

WAITS: Final = "it is waiting, and retries every second: "
"""How the report of a temporary error begins."""


class ProjectionStopped(ConfigurationError):
    """A projection will not catch up until an operator acts. The message gives the cause and the remedy."""


class Problem(NamedTuple):
    reason: str
    """The metric's label."""
    text: str


def is_temporary(report: str) -> bool:
    """Returns whether a stored report is that of a problem which passes without an operator."""
    return report.startswith(WAITS)


def journal_problem(
    version: Version, positions: Mapping[int, int], store: Store, heads: Mapping[int, int]
) -> Problem | None:
    """Compares a version's record and positions with a journal. ``heads`` must be read after ``positions``."""
    if version.stopped:
        return Problem(version.stopped, version.problem)
    rebuild = rebuild_command(version)
    if version.journal and not is_journal(store, version.journal):
        return Problem("other_journal", f"it follows another journal. Correct the journal's URL, or run {rebuild}")
    for shard, position in positions.items():
        if (head := heads.get(shard, 0)) < position:
            text = f"it has consumed shard {shard} up to record {position}, and the journal ends at {head}"
            return Problem("journal_behind", f"{text}. If the journal was restored or has lost commits, run {rebuild}")
    return None


async def stored_problem(store: Store, engine: AsyncEngine, name: str, version: int) -> str:
    """Returns why a version cannot follow this journal, or an empty string. Changes nothing."""
    progress = Progress(engine, name, version, nullcontext())
    async with engine.connect() as db:
        stored = await progress.stored(db)
        cursors = await progress.cursors(db, stored)
    if stored is None:
        return "it does not exist in this database"
    positions = {shard: cursor.position for shard, cursor in cursors.items()}
    if problem := journal_problem(stored, positions, store, await heads_of(store)):
        return problem.text
    try:
        await check_cursors(store, cursors)
    except BrokenLog as broken:
        return broken_problem(broken, stored, can_carry=False)
    return ""


def broken_problem(broken: BrokenLog, version: Version, *, can_carry: bool) -> str:
    if broken.reason == EVENTS_REMOVED:
        choices = choices_after_loss(version.name, version.version, is_table=version.is_table, can_carry=can_carry)
        return f"{broken}. {choices}"
    remedy = "Restore the journal from a backup, then run" if broken.reason == "gap" else "Run"
    return f"{broken}. {remedy} {rebuild_command(version)}"


def choices_after_loss(name: str, version: int, *, is_table: bool, can_carry: bool) -> str:
    """``can_carry`` is True if the projection has another version."""
    which = f"{name} --version {version}"
    choices = [f"To go on with the events that are left, run `actorkit projection accept-loss {which}`"]
    if is_table and can_carry:
        choices.append(f"To copy those entities' old rows, run `actorkit projection carry-over {which}`")
    if is_table:
        choices.append("A Table that follows the entity's state needs no old events")
    return ". ".join(choices)


def rebuild_command(version: Version) -> str:
    command = f"`actorkit projection rebuild {version.name} --version {version.version}`"
    return command if version.tables else f"{command}, with `--since TIME` to deliver only the events from that time on"


def first_line(error: Exception) -> str:
    """Returns an error's text without a final period. SQLAlchemy's further lines would show the statement's values."""
    return str(error).partition("\n")[0].rstrip(".") or type(error).__name__
