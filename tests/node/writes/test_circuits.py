"""What the leader tells a circuit that resumes."""

import msgspec

from retinue.core.keyspace.names import HORIZONS_NAME
from retinue.node.writes.batch import internal_content
from retinue.node.writes.circuits import Horizons
from tests.core.cluster import Cluster
from tests.core.parts import FOLLOWERS, L
from tests.node.writes.test_executor import Harness, put


def test_messages_count_as_gone_once_their_deletion_is_committed_although_it_is_not_trusted():
    def move_horizon(version):
        harness.submit(put(HORIZONS_NAME, internal_content(msgspec.msgpack.encode(Horizons(0, version)))))
        harness.run_pass()

    harness = Harness(cluster := Cluster())
    move_horizon(0)
    cursor = cluster[L].log.trusted
    assert harness.executor.circuits.has_messages_after(cursor)
    cluster.hold_appends(*FOLLOWERS)
    harness.submit(put("hole"))
    harness.run_pass()
    move_horizon(cursor + 1)
    cluster.deliver_only(cluster[L].log.last)
    assert cluster[L].log.trusted == cursor
    assert not harness.executor.circuits.has_messages_after(cursor)
