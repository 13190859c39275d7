"""Operating a node: health, metrics, members, shards, entities, drain; on a port of its own."""

from actorkit.operations.access import is_foreign_page, is_local
from actorkit.operations.members import members_of, shards_of
from actorkit.operations.metrics import NodeMetrics

__all__ = ["NodeMetrics", "is_foreign_page", "is_local", "members_of", "shards_of"]
