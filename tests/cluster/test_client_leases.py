"""``actorkit worker`` and other clients have the default settings, also in a cluster with longer leases."""

from actorkit._base.ids import NodeId
from actorkit.cluster.membership import Membership
from actorkit.cluster.settings import ClusterSettings
from actorkit.journal.memory import MemoryJournal
from tests.cluster.village import now
from tests.support.tuning import tuned


def test_a_client_removes_no_member_before_the_lease_of_the_nodes_has_ended():
    now((store := MemoryJournal()).open(1))

    def member(name, *, client, **settings):
        settings = tuned(ClusterSettings, **settings)
        return Membership(0, NodeId(name, "1"), name, owns=not client, labels={}, settings=settings, client=client)

    def beat(core, now_s):
        heartbeat = core.heartbeat(now_s)
        request = store.heartbeat(heartbeat.member, heartbeat.record, joins=heartbeat.joins, gone=heartbeat.gone)
        core.answered(now_s, now(request))
        return [each.node.name for each in core.members]

    beat(member("node", client=False, lease_s=30, announce_s=10), 0)
    beat(member("other", client=True), 0)
    worker = member("worker", client=True)
    for now_s in range(30):
        assert beat(worker, now_s) == ["node", "other", "worker"], now_s
    assert worker.wake_s == 30
    assert beat(worker, 30) == ["worker"]
