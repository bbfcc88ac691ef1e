"""Fixtures for clusters of real processes: free ports, a temporary directory, and always stopped at the end."""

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
    """A function that starts a cluster with these settings: `start_cluster(followers=5, write_quorum=3, ...)`."""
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
    """Six nodes shared by a module's tests; each test must leave them running and healthy.

    Elections are off, so the test chooses the leader.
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
    """Six nodes to inject faults into. Each test starts with all of them healthy and the original leader leading."""
    yield _shared
    _shared.restore()
