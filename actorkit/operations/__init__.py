"""The operations port of a node: health checks, metrics, inspection and draining over HTTP.

`NodeMetrics` also exposes the metrics through your own Prometheus registry. Start reading at `port` and `guard`.
`readiness` decides whether the node is ready.
"""

from typing import TYPE_CHECKING

from actorkit.operations.access import is_foreign_page, is_local
from actorkit.operations.members import members_of, shards_of

if TYPE_CHECKING:
    from actorkit.operations.metrics import NodeMetrics
else:

    def __getattr__(name: str) -> object:
        """Import ``NodeMetrics`` on demand, because a node without an operations port needs no prometheus_client."""
        if name != "NodeMetrics":
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}", name=name)
        from actorkit.operations.metrics import NodeMetrics

        return NodeMetrics


__all__ = ["NodeMetrics", "is_foreign_page", "is_local", "members_of", "shards_of"]
