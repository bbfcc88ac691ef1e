"""The pytest fixtures `retinue_node` and `retinue_cluster`, and those of session scope; see docs/reference/python.md.

pytest imports this module in every run of every project that has retinue installed, so it imports nothing else of it.
"""

from __future__ import annotations  # `inspect.signature` would fail on the names that are imported only for typing.

import sys
from collections.abc import Callable, Generator, Iterator
from typing import TYPE_CHECKING, Any, cast

import pytest

if TYPE_CHECKING:
    from retinue.cluster.embedded.cluster import LocalCluster

FIXTURES = ("retinue_node", "retinue_cluster", "retinue_session_node", "retinue_session_cluster")
LOG_LINES = 40


class ClusterPool:
    """The clusters that the fixtures of one pytest process reuse.

    Each fixture has up to two: one with the default options, and one with the options of the `retinue` marker that a
    test has most recently used with that fixture.
    """

    def __init__(self) -> None:
        self._clusters: dict[tuple[str, bool], tuple[dict[str, Any], LocalCluster]] = {}
        self._session_clusters: list[LocalCluster] = []
        self._in_test: list[LocalCluster] = []

    def session_cluster(self, fixture: str, nodes: int) -> LocalCluster:
        """The cluster that `fixture` gives to tests without a `retinue` marker, for a fixture of session scope.

        From now on, its clients stay open when it is reset between tests.
        """
        self._session_clusters.append(cluster := self._cluster(fixture, nodes, {}))
        if cluster not in self._in_test:
            self._reset(cluster)
        return cluster

    def empty_cluster(self, request: pytest.FixtureRequest, nodes: int) -> LocalCluster:
        """An empty, healthy cluster for a test. The keywords of the test's `retinue` markers are its options."""
        marked: dict[str, Any] = {}
        for marker in request.node.iter_markers("retinue"):  # the closest first
            if marker.args:
                pytest.fail("The marker retinue takes keywords, such as @pytest.mark.retinue(nodes=5).", pytrace=False)
            marked = dict(marker.kwargs) | marked
        marked = {name: value for name, value in marked.items() if name != "nodes" or nodes > 1}
        cluster = self._cluster(str(request.fixturename), nodes, marked)
        self._reset(cluster)
        self._in_test.append(cluster)
        request.addfinalizer(lambda: self._end_test(cluster))
        return cluster

    def _end_test(self, cluster: LocalCluster) -> None:
        self._in_test.remove(cluster)
        if cluster in self._session_clusters:  # The next test may use it through the session's fixture alone.
            self._reset(cluster)

    def _cluster(self, fixture: str, nodes: int, marked: dict[str, Any]) -> LocalCluster:
        from retinue.cluster.embedded.cluster import LocalCluster

        key = (fixture, bool(marked))
        if key in self._clusters and self._clusters[key][0] != marked:
            self._clusters.pop(key)[1].stop()
        if key not in self._clusters:
            options: dict[str, Any] = {"nodes": nodes, **marked}
            self._clusters[key] = (marked, LocalCluster(**options))
        return self._clusters[key][1]

    def _reset(self, cluster: LocalCluster) -> None:
        try:
            cluster.reset(keep_clients=cluster in self._session_clusters)
        except BaseException:
            cluster.stop()  # The next test gets new processes.
            raise

    def stop(self) -> None:
        """Stop all clusters."""
        for _, cluster in self._clusters.values():
            cluster.stop()


@pytest.fixture(scope="session")
def _retinue_pool() -> Iterator[ClusterPool]:
    pool = ClusterPool()
    yield pool
    pool.stop()


def _fixture_value(request: pytest.FixtureRequest, own: Callable[[], LocalCluster]) -> LocalCluster:
    """A fixture's value: that of an earlier plugin's fixture of the same name if there is one, else `own()`."""
    try:
        return cast("LocalCluster", request.getfixturevalue(str(request.fixturename)))
    except pytest.FixtureLookupError as error:
        if error.argname != request.fixturename:
            raise
    return own()


@pytest.fixture
def retinue_node(request: pytest.FixtureRequest, _retinue_pool: ClusterPool) -> LocalCluster:
    """An empty `retinue.LocalCluster` of one node."""
    return _fixture_value(request, lambda: _retinue_pool.empty_cluster(request, 1))


@pytest.fixture
def retinue_cluster(request: pytest.FixtureRequest, _retinue_pool: ClusterPool) -> LocalCluster:
    """An empty, healthy `retinue.LocalCluster` of three nodes. The test may break it in any way."""
    return _fixture_value(request, lambda: _retinue_pool.empty_cluster(request, 3))


@pytest.fixture(scope="session")
def retinue_session_node(request: pytest.FixtureRequest, _retinue_pool: ClusterPool) -> LocalCluster:
    """The cluster of `retinue_node`, for an application that is built once."""
    return _fixture_value(request, lambda: _retinue_pool.session_cluster("retinue_node", 1))


@pytest.fixture(scope="session")
def retinue_session_cluster(request: pytest.FixtureRequest, _retinue_pool: ClusterPool) -> LocalCluster:
    """The cluster of `retinue_cluster`, for an application that is built once."""
    return _fixture_value(request, lambda: _retinue_pool.session_cluster("retinue_cluster", 3))


def pytest_configure(config: pytest.Config) -> None:
    """Register the pytest marker `retinue`, whose keywords configure the clusters of the fixtures."""
    config.addinivalue_line("markers", "retinue(**keywords): the arguments of LocalCluster for the retinue fixtures")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Add the logs of the nodes and the proxy to the report of a failed test."""
    report = yield
    used = (getattr(item, "funcargs", None) or {}) if report.failed else {}
    # A project's own fixture of such a name may be anything. If it is a cluster, that module is imported already.
    module = sys.modules.get("retinue.cluster.embedded.cluster")
    shown = []
    for fixture in FIXTURES:
        cluster = used.get(fixture)
        if module and isinstance(cluster, module.LocalCluster) and cluster.is_running and cluster not in shown:
            shown.append(cluster)
            report.sections += [(f"Log of {fixture}: {node.name}", node.log(LOG_LINES)) for node in cluster.nodes]
            if log := cluster.proxy_log(LOG_LINES):
                report.sections.append((f"Log of {fixture}: proxy", log))
    return report
