"""Tells before a deploy whether a table of events would stop for events that retention has removed."""

from collections.abc import Sequence
from contextlib import nullcontext

from sqlalchemy.ext.asyncio import AsyncEngine

from actorkit.journal.protocols import Store
from actorkit.projection.database.kept import has_projections
from actorkit.projection.database.progress import Progress
from actorkit.projection.database.records import read_unmigrated
from actorkit.projection.outputs import Output
from actorkit.projection.running.handler_code import HandlerCode
from actorkit.projection.running.layout import best_plan
from actorkit.projection.running.losses import types_with_losses
from actorkit.projection.running.problems import choices_after_loss


async def foreseen_stops(store: Store, engine: AsyncEngine, outputs: Sequence[Output]) -> list[str]:
    """Returns a report for each of these outputs that would stop. Changes nothing."""
    reports: list[str] = []
    for output in outputs:
        stored = None
        positions: dict[int, int] = {}
        cause = "it is new"
        can_carry = False
        if await has_projections(engine):
            async with engine.connect() as db:
                versions = [each for each in await db.run_sync(read_unmigrated) if each.name == output.name]
                plan = await db.run_sync(best_plan, output, HandlerCode(output.sources), versions)
                stored = plan.version
                can_carry = any(each.version != output.version for each in versions)
                cause = stored.cause or cause
                if not plan.is_new:
                    positions = await Progress(engine, output.name, output.version, nullcontext()).positions(db)
                    cause = "it has not read them yet"
        types = await types_with_losses(store, output, stored, positions)
        if types:
            choices = choices_after_loss(output.name, output.version, is_table=output.has_rows, can_carry=can_carry)
            reports.append(
                f"Projection {output.name} would stop, because retention has removed events of {', '.join(types)} and "
                f"{cause}. If you deploy it, decide once it has stopped. {choices}."
            )
    return reports
