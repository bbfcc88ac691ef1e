"""The store of an only member in which the previous release has found a loss of writes."""

import pytest

from retinue import cli
from retinue.cluster.local.cluster import Cluster
from retinue.errors import ClusterError
from retinue.plumbing.ports import free_ports
from tests.releases.recorded import PREVIOUS, running
from tests.system.cluster.test_healing import lose_newest_commits, wait_for_damage
from tests.system.cluster.verification import dump, put, status
from tests.system.disks.damages import accept_command_in

pytestmark = pytest.mark.slow


@pytest.fixture
def cluster(tmp_path):
    cluster = Cluster(tmp_path / "cluster", free_ports(1), {"write_quorum": "0"})
    yield cluster
    cluster.stop()


def test_a_store_that_went_on_after_a_rollback_opens_whole(cluster):
    with running(PREVIOUS):
        cluster.start()
        put(cluster, "kept", "1")
        cluster.restart("leader")
        put(cluster, "lost", "1")
        cluster.kill("leader")
        (cluster.node_dir("leader") / "retinue.db-wal").unlink()
        cluster.start()
        assert status(cluster, "leader")["damage"]["first_missing_version"]
        put(cluster, "later", "1")
        before = dump(cluster, "leader")
        cluster.kill("leader")
    cluster.start()
    assert (dump(cluster, "leader"), status(cluster, "leader")["damage"]) == (before, None)


def test_a_store_that_waited_for_a_promotion_goes_on_with_all_that_it_has(cluster):
    with running(PREVIOUS):
        cluster.start()
        wal = lose_newest_commits(cluster)
        cluster.launch()
        wait_for_damage(cluster, "leader", state="catching_up", obstacle="last_copy")
        cluster.stop()
    with pytest.raises(ClusterError) as refused:
        cluster.start()
    assert cli.main(accept_command_in(refused.value.detail)) == 0
    cluster.start()
    assert (status(cluster, "leader")["keys"], status(cluster, "leader")["trusted"] > 10) == (5, True)
    assert (cluster.node_dir("leader") / "damaged/retinue.db-wal").read_bytes() == wal
