"""Real clusters of real processes: on free ports, in a directory of their own, stopped at the end whatever happened."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from retinue.cluster.local import Cluster
from retinue.cluster.ports import free_ports
from tests.cluster.shared import SharedCluster
from tests.cluster.verification import verify

StartCluster = Callable[..., Cluster]


@pytest.fixture
def start_cluster(tmp_path: Path) -> Iterator[StartCluster]:
    """A function that starts a cluster: `start_cluster(followers=5, write_quorum=3, ...)`, settings by their names."""
    made: list[Cluster] = []

    def start(followers: int = 5, **settings: object) -> Cluster:
        texts = {name: str(value) for name, value in settings.items()}
        cluster = Cluster(tmp_path / f"cluster{len(made)}", free_ports(followers + 1), texts)
        made.append(cluster)
        cluster.start()
        return cluster

    yield start
    for cluster in made:
        cluster.stop()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Six nodes that the tests of a module share; a test leaves all of them running and healthy.

    There are no elections: a test decides itself who leads.
    """
    settings = {"write_quorum": "3", "peer_timeout_ms": "2000", "failover_ms": "0"}
    with Cluster(tmp_path_factory.mktemp("cluster"), free_ports(6), settings) as started:
        yield started


@pytest.fixture(scope="module")
def _shared(cluster: Cluster) -> Iterator[SharedCluster]:
    shared = SharedCluster(cluster)
    yield shared
    if shared.history:
        verify(cluster, shared.history)


@pytest.fixture
def shared(_shared: SharedCluster) -> Iterator[SharedCluster]:
    """Six nodes that the tests of a module break: each test finds all of them well, and led by the first leader."""
    yield _shared
    _shared.restore()
