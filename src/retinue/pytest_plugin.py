"""The pytest fixtures `retinue_node` and `retinue_cluster`; see docs/testing.md.

pytest imports this module in every run of every project that has retinue installed, so it imports nothing else of it.
"""

from __future__ import annotations

import sys
from collections.abc import Generator, Iterator
from typing import TYPE_CHECKING, Any, cast

import pytest

if TYPE_CHECKING:
    from retinue.embedded.cluster import LocalCluster

FIXTURES = ("retinue_node", "retinue_cluster")
LOG_LINES = 40


class ClusterPool:
    """The clusters of one pytest process: for each fixture one with the defaults, and one with the last marker."""

    def __init__(self) -> None:
        self._clusters: dict[tuple[str, bool], tuple[dict[str, Any], LocalCluster]] = {}

    def empty_cluster(self, request: pytest.FixtureRequest, nodes: int) -> LocalCluster:
        """An empty, healthy cluster with the keywords of the test's markers."""
        from retinue.embedded.cluster import LocalCluster

        marked: dict[str, Any] = {}
        for marker in request.node.iter_markers("retinue"):  # the closest first
            if marker.args:
                pytest.fail("The marker retinue takes keywords, such as @pytest.mark.retinue(nodes=5).", pytrace=False)
            marked = dict(marker.kwargs) | marked
        marked = {name: value for name, value in marked.items() if name != "nodes" or nodes > 1}
        key = (str(request.fixturename), bool(marked))
        if key in self._clusters and self._clusters[key][0] != marked:
            self._clusters.pop(key)[1].stop()
        if key not in self._clusters:
            self._clusters[key] = (marked, LocalCluster(**{"nodes": nodes} | marked))
        cluster = self._clusters[key][1]
        try:
            cluster.reset()
        except BaseException:
            cluster.stop()  # The next test gets new processes.
            raise
        return cluster

    def stop(self) -> None:
        """Stop all clusters."""
        for _, cluster in self._clusters.values():
            cluster.stop()


@pytest.fixture(scope="session")
def _retinue_pool() -> Iterator[ClusterPool]:
    pool = ClusterPool()
    yield pool
    pool.stop()


def _fixture_value(request: pytest.FixtureRequest, pool: ClusterPool, nodes: int) -> LocalCluster:
    """An empty cluster, unless a plugin that was loaded earlier has a fixture of this name, which ours would hide."""
    try:
        return cast("LocalCluster", request.getfixturevalue(str(request.fixturename)))
    except pytest.FixtureLookupError as error:
        if error.argname != request.fixturename:
            raise
    return pool.empty_cluster(request, nodes)


@pytest.fixture
def retinue_node(request: pytest.FixtureRequest, _retinue_pool: ClusterPool) -> LocalCluster:
    """An empty `retinue.LocalCluster` of one node."""
    return _fixture_value(request, _retinue_pool, 1)


@pytest.fixture
def retinue_cluster(request: pytest.FixtureRequest, _retinue_pool: ClusterPool) -> LocalCluster:
    """An empty, healthy `retinue.LocalCluster` of three nodes. The test may break it in any way."""
    return _fixture_value(request, _retinue_pool, 3)


def pytest_configure(config: pytest.Config) -> None:
    """Declare the marker."""
    config.addinivalue_line("markers", "retinue(**keywords): the arguments of LocalCluster for the retinue fixtures")


@pytest.hookimpl(hookwrapper=True)  # the older kind of wrapper, which every pytest accepts
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, Any, None]:
    """Add the logs of the nodes and the proxy to the report of a failed test."""
    report = (yield).get_result()
    used = (getattr(item, "funcargs", None) or {}) if report.failed else {}
    for fixture in FIXTURES:
        # A project's own fixture of that name may be anything. If it is a cluster, that module is imported already.
        module = sys.modules.get("retinue.embedded.cluster")
        if module and isinstance(used.get(fixture), module.LocalCluster) and used[fixture].is_running:
            report.sections += [(f"Log of {fixture}: {node.name}", node.log(LOG_LINES)) for node in used[fixture].nodes]
            if log := used[fixture].proxy_log(LOG_LINES):
                report.sections.append((f"Log of {fixture}: proxy", log))
