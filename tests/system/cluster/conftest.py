"""Six node processes that the tests break and heal in turn."""

from collections.abc import Iterator

import pytest

from retinue.plumbing.ports import free_ports
from tests.clusters import RecordedCluster
from tests.system.cluster.verification import verify


@pytest.fixture(scope="module")
def _shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RecordedCluster]:
    """Elections are off, so the test chooses the leader. The history is checked after the module's last test."""
    settings = {"write_quorum": "3", "peer_timeout_ms": "2000", "failover_ms": "0"}
    with RecordedCluster(tmp_path_factory.mktemp("cluster"), free_ports(6), settings) as cluster:
        yield cluster
        if cluster.history:
            verify(cluster, cluster.history)


@pytest.fixture
def cluster(_shared: RecordedCluster) -> Iterator[RecordedCluster]:
    """Six nodes to inject faults into. Each test starts with all of them healthy and the original leader leading."""
    yield _shared
    _shared.converge()
