"""Fixtures: the cluster shared by the tests of a module."""

from collections.abc import Iterator

import pytest

from retinue.cluster.local.cluster import Cluster
from retinue.plumbing.ports import free_ports


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A leader and two followers in memory; a test leaves the first node leading, at quorum 1, without delays."""
    settings = {"memory": "true", "write_quorum": "1", "min_free_bytes": "0"}
    with Cluster(tmp_path_factory.mktemp("nodes"), free_ports(3), settings) as running:
        yield running
