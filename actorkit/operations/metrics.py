"""The metrics of a node. All of it is kept anyway, and read when somebody asks."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Final, Protocol

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from actorkit.cluster.cluster import Cluster
from actorkit.cluster.member import MemberChange, Status
from actorkit.clustering import Clustering
from actorkit.journal.standby import StandbyState, StandbyWatch
from actorkit.journal.writer import GroupCommit
from actorkit.outbox.relay import Relay
from actorkit.persistence.services import Counters
from actorkit.readmodel.read_model import ReadModel
from actorkit.remoting.remoting import Remoting
from actorkit.sharding.region import Region
from actorkit.workflow.runner import Runner

__all__ = ["Measured", "NodeMetrics"]

_ENTITIES: Final = {
    "commands": "Commands that entities have carried out.",
    "queries": "Queries that entities have answered.",
    "rejected": "Calls that entities have refused.",
    "messages_refused": "Messages and reminders that were refused, and are kept for people to look at.",
    "deduplicated": "Commands that came again, and were answered as the first time.",
    "handler_failures": "Handlers that raised: defects.",
    "settlements": "Entities that went back to what the journal says, since something had failed.",
    "recoveries": "Entities that were brought into memory, or back to what the journal says.",
    "recovery_failures": "Entities whose state could not be rebuilt, or whose journal could not be read.",
    "events_replayed": "Events that were read for recoveries.",
    "snapshots_ignored": "Snapshots that could not be used, so that more events were read instead.",
    "effects_failed": "Exceptions in what was to follow a commit, such as publishing: defects.",
}
_REMOTING: Final = {
    "connects": ("connected", "Connections that have come about."),
    "reconnects": ("reconnected", "Connections to nodes to which there had been one before."),
    "disconnects": ("disconnected", "Connections that have ended or broken."),
    "failed_connects": ("unreachable", "Attempts to connect that came to nothing."),
    "refused_handshakes": ("handshakes_failed", "Connections of others that did not get past the handshake."),
    "turned_away_connections": ("connections_turned_away", "Connections of others beyond the limits."),
    "sent_messages": ("messages_sent", "Messages that were written to connections."),
    "received_messages": ("messages_received", "Messages that have come."),
    "sent_frames": ("frames_sent", "Frames that were written to connections."),
    "received_frames": ("frames_received", "Frames that have come."),
    "sent_bytes": ("bytes_sent", "Bytes of frames that were written to connections."),
    "received_bytes": ("bytes_received", "Bytes of frames that have come."),
    "failed_receivers": ("receivers_failed", "Exceptions out of receivers of messages: defects."),
}
_DOCUMENTS: Final = {
    "documents": ("documents", "Shards whose newest document is here."),
    "uncovered_shards": ("uncovered", "Shards of which there is no document here yet."),
    "keys": ("keys", "Keys in all documents, deleted ones included."),
    "document_bytes": ("size_bytes", "Keys and values in all documents."),
}
_READ_MODEL: Final = {
    "rounds": ("rounds", "Peers that were asked what they have."),
    "sent_updates": ("updates_sent", "Updates of documents that were sent."),
    "sent_update_bytes": ("update_bytes_sent", "Bytes of these."),
    "received_updates": ("updates_received", "Updates of documents that have come."),
    "received_update_bytes": ("update_bytes_received", "Bytes of these."),
    "refused_updates": ("updates_refused", "Messages that could not be used and were thrown away."),
    "gaps": ("gaps", "Updates that built on something that was missing; it was asked for."),
    "refused_values": ("values_refused", "Values that do not fit the type that is declared here."),
    "adopted_shards": ("adopted", "Shards whose logs were read to the end after they were taken over."),
}
"""The read model's metrics by name: the attribute that counts each, and its help text."""


class Measured(Protocol):
    """The parts of an ``ActorSystem`` that are measured."""

    region: Region
    writer: GroupCommit
    courier: Relay
    counters: Counters
    clustering: Clustering
    read_model: ReadModel
    runner: Runner
    standby: StandbyWatch


class NodeMetrics(Collector):
    """The metrics of one started node. For a registry: ``REGISTRY.register(NodeMetrics(system))``."""

    def __init__(self, node: Measured) -> None:
        self._node = node

    def describe(self) -> list[Metric]:
        """Describes nothing, so that a registry does not collect all metrics just to learn their names."""
        return []

    def collect(self) -> Iterator[Metric]:
        node = self._node
        yield from _of_entities(node)
        yield from _of_the_journal(node.writer)
        yield from _of_standbys(node.standby.state)
        yield from _of_deliveries(node.courier, node.runner)
        yield from _of_remoting(node.clustering.remoting)
        yield from _of_members(node.clustering.cluster)
        yield from _of_shards(node)
        yield from _of_the_read_model(node.read_model)


def _gauge(name: str, help: str, value: float | Mapping[str, float], label: str = "") -> Metric:
    """``value`` is by the values of the label, where there is one."""
    if not isinstance(value, Mapping):
        return GaugeMetricFamily(f"actorkit_{name}", help, value=value)
    metric = GaugeMetricFamily(f"actorkit_{name}", help, labels=(label,))
    for key, number in value.items():
        metric.add_metric((key,), number)
    return metric


def _counter(name: str, help: str, value: float | Mapping[str, float], label: str = "") -> Metric:
    """Makes a counter, as ``_gauge`` makes a gauge. The name gets its ``_total`` by itself."""
    if not isinstance(value, Mapping):
        return CounterMetricFamily(f"actorkit_{name}", help, value=value)
    metric = CounterMetricFamily(f"actorkit_{name}", help, labels=(label,))
    for key, number in value.items():
        metric.add_metric((key,), number)
    return metric


def _counters(prefix: str, source: object, names: Mapping[str, tuple[str, str]]) -> Iterator[Metric]:
    for name, (attribute, help) in names.items():
        yield _counter(f"{prefix}_{name}", help, getattr(source, attribute))


def _of_entities(node: Measured) -> Iterator[Metric]:
    yield _gauge("entities", "Entities in memory.", node.region.entities)
    yield from _counters("entity", node.counters, {name: (name, help) for name, help in _ENTITIES.items()})


def _of_the_journal(writer: GroupCommit) -> Iterator[Metric]:
    yield _counter("journal_batches", "Commits to the journal.", writer.batches)
    yield _counter("journal_appends", "Commands whose events were committed.", writer.appends)
    yield _counter("journal_bytes", "Content that was committed.", writer.bytes)
    yield _gauge("journal_queue", "Appends that wait for the next commit.", writer.queued)
    yield _gauge("journal_commit_seconds", "How long the last commit took.", writer.commit_last_s)


def _of_standbys(state: StandbyState) -> Iterator[Metric]:
    yield _gauge("journal_standby_required", "1 if the journal requires a synchronous standby.", state.required)
    yield _gauge("journal_standbys", "Connected synchronous standbys, if one is required.", state.connected)


def _of_deliveries(courier: Relay, runner: Runner) -> Iterator[Metric]:
    yield _counter("messages_delivered", "Messages and reminders that were handled, or refused.", courier.delivered)
    yield _counter("messages_failed", "Deliveries that came to nothing, and are tried again.", courier.failed)
    yield _gauge("messages_under_way", "Deliveries that have no answer yet.", courier.under_way)
    yield _gauge("runs_under_way", "Runs of workflows that this node has in memory.", runner.under_way)


def _of_remoting(remoting: Remoting) -> Iterator[Metric]:
    counters = remoting.counters
    yield _gauge("remoting_connections", "Connections to other nodes.", len(remoting.peers))
    yield _gauge("remoting_queued_messages", "Messages that wait for a connection.", remoting.queued_messages)
    yield from _counters("remoting", counters, _REMOTING)
    lost = {
        "not accepted": counters.messages_not_accepted,
        "discarded": counters.messages_discarded,
        "not understood": counters.messages_dropped,
    }
    help = (
        "Messages that were not accepted for sending, were accepted and never written, or came and were not understood."
    )
    yield _counter("remoting_lost_messages", help, lost, "how")


def _of_members(cluster: Cluster) -> Iterator[Metric]:
    members = Counter(member.status for member in cluster.members)
    by_status = {status.name.lower(): members[status] for status in Status}
    unreachable = sum(not member.reachable for member in cluster.members)
    valid = "1 while this node surely is a member, so that it may answer from memory, else 0."
    changes = {change.value: cluster.changes[change] for change in MemberChange}
    yield _gauge("cluster_members", "Members, as this node sees them.", by_status, "status")
    yield _gauge("cluster_unreachable_members", "Members to which this node has no connection.", unreachable)
    yield _gauge("cluster_valid", valid, cluster.valid())
    yield _counter("cluster_changes", "What has happened to members.", changes, "change")


def _of_shards(node: Measured) -> Iterator[Metric]:
    region, received = node.region, node.clustering.incoming.received
    phases = {
        "wanted": sum(shard.belongs_here and not shard.epoch for shard in region.shards),
        "owned": sum(shard.served_tenure is not None for shard in region.shards),
        "draining": sum(shard.draining for shard in region.shards),
    }
    wanted = "Shards with which this node has to do: those that it wants, owns, or drains to hand them off."
    taken = "Shards that were acquired: from a hand-off, from nobody, or from an owner that was lost."
    pending = "Calls of this node that wait for the answer of another node."
    buffered = "Calls that wait for their shard: to hear who owns it, to reach that node, or to acquire it here."
    yield _gauge("sharding_shards", wanted, phases, "phase")
    yield _counter("sharding_handoffs", "Shards that were handed to others.", region.leases.handed_off)
    yield _counter("sharding_acquisitions", taken, region.leases.taken)
    yield _counter("sharding_sent_calls", "Calls that were sent to other nodes.", region.router.sent)
    yield _counter("sharding_received_calls", "Calls that came from other nodes.", received)
    yield _gauge("sharding_pending_calls", pending, region.routing.out)
    yield _gauge("sharding_buffered_calls", buffered, region.routing.waiting)


def _of_the_read_model(read_model: ReadModel) -> Iterator[Metric]:
    lag_s = read_model.oldest_s
    help = "For how long, at most, something may have been committed that is not shown here; NaN: nobody can say."
    yield _gauge("readmodel_lag_seconds", help, math.nan if lag_s == math.inf else lag_s)
    for name, (attribute, what) in _DOCUMENTS.items():
        yield _gauge(f"readmodel_{name}", what, getattr(read_model.replicator.catalog, attribute))
    yield from _counters("readmodel", read_model.counters, _READ_MODEL)
