"""The list of lost nodes, on the membership protocol without I/O."""

import msgspec

from actorkit._base.ids import NodeId
from actorkit.cluster.losses import LOSSES, Loss, Losses, merged, publish
from actorkit.cluster.member import Status
from actorkit.cluster.membership import Membership
from actorkit.cluster.settings import ClusterSettings
from actorkit.journal.records import Presence


class Node:
    def __init__(self, name, number, status=Status.UP):
        self.id = NodeId(name, str(number))
        self.number = number
        self.membership = Membership(0, self.id, f"{name}:1", owns=True, labels={}, settings=ClusterSettings())
        self.membership.myself = msgspec.structs.replace(self.membership.myself, status=status)
        self.losses = Losses()

    @property
    def listed(self):
        return merged([self.membership.facts.get(LOSSES, "[]")])

    @property
    def lost(self):
        return [loss.node.name for loss in self.listed if loss.is_open]


def beat(*nodes, now_us=1):
    """These nodes are the members, and each reads the heartbeats of all."""
    present = [Presence(str(each.id), each.number, 1, each.membership.heartbeat(0).record) for each in nodes]
    for each in nodes:
        each.membership.answered(0, present)
        each.losses.observe(each.membership, now_us)


def test_a_loss_outlives_the_nodes_that_saw_it_and_keeps_its_time():
    a, b, c = Node("a", 1), Node("b", 2), Node("c", 3)
    beat(a, b)
    beat(a, now_us=7)
    beat(a, c, now_us=8)
    a.membership.leave(0)
    beat(a, c, now_us=9)
    beat(c, now_us=10)
    assert c.listed == [Loss(b.id, 7)]


def test_a_node_has_returned_only_once_it_is_up():
    a = Node("a", 1)
    beat(a, Node("b", 2))
    beat(a, Node("b", 3, Status.JOINING))
    beat(a)
    assert a.lost == ["b"]
    beat(a, Node("b", 4))
    assert a.lost == []
    beat(a)
    assert a.lost == ["b"]


def test_a_dismissal_wins_over_an_older_copy():
    a, b, c = Node("a", 1), Node("b", 2), Node("c", 3)
    beat(a, b, c)
    beat(a, b)
    publish(a.membership, a.listed, {c.id})
    beat(a, b)
    assert a.lost == b.lost == []


def test_a_leave_that_no_heartbeat_showed_is_no_loss_even_if_its_message_is_late():
    a, b, c = Node("a", 1), Node("b", 2), Node("c", 3)
    beat(a, b, c)
    beat(a, b)
    a.losses.leavers.append(c.id)
    beat(a, b)
    beat(a, b)
    assert a.lost == b.lost == []


def test_a_node_that_joins_again_does_not_blame_the_others():
    a = Node("a", 1)
    beat(a, Node("b", 2))
    again = Node("a", 3)
    again.losses = a.losses
    beat(again)
    assert again.lost == []


def test_the_list_is_bounded_and_a_node_that_keeps_returning_pushes_no_loss_out():
    a = Node("a", 1)
    beat(a, Node("b", 2))
    for number in range(3, 60):
        beat(a, Node("looping", number), now_us=number)
    assert a.lost == ["b"]
    for number in range(60, 120):
        beat(a, Node(f"pod-{number}", number), now_us=number)
    assert a.lost == [f"pod-{number}" for number in range(118, 98, -1)]
