"""Operating a node: health, metrics, members, shards, entities, drain; on a port of its own."""

from actorkit.operations.metrics import NodeMetrics

__all__ = ["NodeMetrics"]
