"""Projections: SQL tables and outgoing streams that follow from events. Needs the ``tables`` extra.

``Table`` declares an entity's rows, ``Projection`` runs SQL for each event, and ``AtLeastOnce`` delivers events to
other systems. ``Projections`` runs them. Start reading at ``projector.py``.
"""

from actorkit.projection.events import Cause, on
from actorkit.projection.health import ProjectionStopped
from actorkit.projection.projection import AtLeastOnce, Projection
from actorkit.projection.projections import Projections
from actorkit.projection.settings import ProjectionSettings
from actorkit.projection.table import Table, child_key, key

__all__ = [
    "AtLeastOnce",
    "Cause",
    "Projection",
    "ProjectionSettings",
    "ProjectionStopped",
    "Projections",
    "Table",
    "child_key",
    "key",
    "on",
]
