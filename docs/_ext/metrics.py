"""The metrics reference: the metrics of a running node, and those that modules add to Prometheus' default registry."""

import ast
import asyncio
import inspect
from pathlib import Path

from prometheus_client import REGISTRY
from prometheus_client.core import Metric

from actorkit import ActorSystem, ShardedActor, query
from actorkit.journal.memory import MemoryJournal
from actorkit.journal.partitioned.partition import Partition
from actorkit.journal.partitioned.store import PartitionedStore
from actorkit.operations import NodeMetrics
from actorkit.workflow.per_node.worker_links import PoolFigures
from docs._ext.library import modules, prose, table


class _Labelled(ShardedActor):
    """Gives the metrics of sharded actors a sample, and so their label."""

    @query
    def read(self) -> None: ...


async def _of_a_node() -> list[Metric]:
    async def idle(system: ActorSystem, fence: int) -> None:
        await asyncio.Event().wait()

    store = PartitionedStore([Partition(n, MemoryJournal()) for n in range(2)])
    async with ActorSystem(store, tasks=[idle]) as system:
        system.runner.services.workers.figures["any"] = PoolFigures(0, 0, 0, 0, 0, 0.0)  # for the label
        await system.get(_Labelled, "any").read()
        return list(NodeMetrics(system).collect())


def _declared_labels() -> dict[str, list[str]]:
    """A labelled metric has no samples until it is used, so its labels are read from the call that declares it."""
    labels = {}
    sources = (Path(inspect.getfile(module)).read_text(encoding="utf-8") for module in modules())
    for source in (source for source in sources if "prometheus_client" in source):
        for call in ast.walk(ast.parse(source)):
            if isinstance(call, ast.Call) and call.args and isinstance(call.args[0], ast.Constant):
                named = [each.value for each in call.keywords if each.arg in ("labels", "labelnames")]
                for names in (*call.args[2:3], *named):
                    if isinstance(names, ast.List | ast.Tuple):
                        labels[call.args[0].value] = [
                            each.value for each in names.elts if isinstance(each, ast.Constant)
                        ]
    return labels


def markdown() -> str:
    declared = _declared_labels()
    rows = set()
    for metric in (*asyncio.run(_of_a_node()), *REGISTRY.collect()):
        if metric.name.startswith("actorkit_"):
            name = f"{metric.name}_total" if metric.type == "counter" else metric.name
            labels = {label for sample in metric.samples for label in sample.labels} - {"le"}
            labels.update(declared.get(metric.name, ()))
            listed = ", ".join(f"`{label}`" for label in sorted(labels))
            rows.add((f"`{name}`", metric.type, listed, prose(metric.documentation)))
    return table(("Metric", "Type", "Labels", "Meaning"), sorted(rows))
