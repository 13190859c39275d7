"""A presence set, and access to it on the nodes of a simulated cluster."""

from actorkit import Presence

vans = Presence("vans", int)


def inside(node):
    """Make the timers of a write belong to the node's process."""
    return node._loop.inside(node.process)


def put(node, key, value, ttl_s=600, presence=vans):
    with inside(node):
        presence.set(node.system, key, value, ttl_s=ttl_s)


def view_of(node, presence=vans):
    with inside(node):
        return node.system.view(presence)
