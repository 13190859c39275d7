"""The console's pages, one module for each section. Their templates are in ``../templates``."""

from typing import Final

from actorkit._node.console.pages import (
    cluster,
    dead_letters,
    entities,
    limits,
    overview,
    projections,
    rejections,
    run_actions,
    runs,
    schedules,
    search,
    sign_in,
    trace,
    what_if,
    workers,
    workflow_pauses,
)

ROUTES: Final = [
    *overview.ROUTES,
    *search.ROUTES,
    *entities.ROUTES,
    *rejections.ROUTES,
    *what_if.ROUTES,
    *trace.ROUTES,
    *runs.ROUTES,
    *run_actions.ROUTES,
    *workflow_pauses.ROUTES,
    *projections.ROUTES,
    *schedules.ROUTES,
    *limits.ROUTES,
    *workers.ROUTES,
    *dead_letters.ROUTES,
    *cluster.ROUTES,
    *sign_in.ROUTES,
]
"""The routes of all pages."""
