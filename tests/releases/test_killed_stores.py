"""A store that a killed node has left, with a large write-ahead log, is opened by another release."""

import pytest

from retinue.cluster.local.cluster import Cluster
from retinue.plumbing.ports import free_ports
from tests.releases.recorded import PREVIOUS, RELEASES, TODAY, running
from tests.system.cluster.verification import put, status


@pytest.mark.slow(unless=["323a153", PREVIOUS])
@pytest.mark.parametrize("release", RELEASES)
def test_no_release_takes_what_another_has_left_at_a_kill_for_damage(release, tmp_path):
    cluster = Cluster(tmp_path / "cluster", free_ports(1), {"write_quorum": "0"})
    keys = 0
    try:
        for code in (release, TODAY, PREVIOUS, TODAY):
            with running(code):
                cluster.start()
            found = status(cluster, "leader")
            assert (found["voter"], found["keys"], found.get("damage")) == (True, keys, None)
            for _ in range(8):
                keys += 1
                put(cluster, f"key{keys}", "x" * 400_000)
            cluster.kill("leader")
    finally:
        cluster.stop()
