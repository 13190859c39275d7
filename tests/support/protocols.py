"""Lets a simulated node pass for one of another release of actorkit."""

from msgspec.structs import replace


def report_protocol(cluster, version, *, owns=True):
    """Make all nodes, the second included, take the second for one of the release with that protocol version."""
    node = cluster.node("node-2")
    view = node.system.clustering.cluster
    view._membership.myself = replace(view.myself, protocol=version, owns=owns)
    with cluster.world.loop.inside(node.process):
        view.look()
