"""Prometheus metrics for `GET /metrics`: gauges of the node's state, and HTTP request counts and durations."""

from __future__ import annotations

import time
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterator
from itertools import accumulate
from typing import TYPE_CHECKING, Any

from prometheus_client import CollectorRegistry, Metric, disable_created_metrics
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.registry import Collector

from retinue.node.status import cluster_status, lag
from retinue.node.tolerance import failures_survivable

if TYPE_CHECKING:
    from retinue.node.node import Node

# From a tenth of a millisecond (a write on one machine) to the longest request timeout.
DURATION_BUCKETS_S = (1e-4, 2.5e-4, 5e-4, 1e-3, 2.5e-3, 5e-3, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 60)

_NODE = {
    "epoch": "Epoch that this node has promised",
    "trusted": "Highest version up to which everything on this node is committed",
    "last_version": "Highest version on this node",
    "commit": "Highest committed version that this node knows of",
    "floor": "Version up to which superseded history may be compacted",
    "keys": "Keys on this node",
    "data_bytes": "Size of the data on this node, as max_data_bytes counts it",
    "max_data_bytes": "Size of the data above which writes that add to it are refused; 0 for no limit",
    "pending_writes": "Writes waiting for their quorum",
    "watchers": "Open watches on this node",
    "write_quorum": "Followers that must acknowledge a write",
    "leader_changes": "Successive leaders that this node has followed, itself included",
    "serving": "1 on the node that accepts writes",
    "quarantined": "1 on a node whose history differs from the leader's",
    "disk_low": "1 while writes are refused because the disk is nearly full",
    "disk_free_bytes": "Free space on the disk of the data directory",
    "writable": "1 on a leader that has the followers and the disk space that a write needs",
}
_FOLLOWER = {
    "contiguous": "Version up to which a follower holds everything, as the leader knows it",
    "lag_versions": "Replication lag of a follower in versions",
    "lag_ms": "Replication lag of a follower in milliseconds",
    "ack_ms": "Running mean of a follower's acknowledgement time in milliseconds",
}
# Prometheus convention is base units. These repeat fields in milliseconds under the name and help text given here.
_FOLLOWER_SECONDS = {
    "lag_ms": ("lag_seconds", "Replication lag of a follower in seconds"),
    "ack_ms": ("ack_seconds", "Running mean of a follower's acknowledgement time in seconds"),
}


class NodeGauges(Collector):
    """Collector that reads the node's state on each scrape."""

    def __init__(self, node: Node) -> None:
        self._node = node

    def collect(self) -> Iterator[Metric]:
        """Yield one gauge per figure; those of followers have a `follower` label."""
        status = cluster_status(self._node)
        for name, help_text in _NODE.items():
            value = status.get(name)
            if isinstance(value, int | float):
                yield GaugeMetricFamily(f"retinue_{name}", help_text, value)
        yield CounterMetricFamily("retinue_leader_changes_seen", _NODE["leader_changes"], self._node.leaders.changes)
        yield GaugeMetricFamily(
            "retinue_last_backup_timestamp_seconds",
            "When the last complete backup that this node served was taken, in seconds since 1970; 0 for none",
            self._node.backups.last_ms / 1000,
        )
        behind = lag(self._node)
        for unit, amount in (behind | {"seconds": behind["ms"] / 1000}).items():
            yield GaugeMetricFamily(f"retinue_lag_{unit}", f"How far this node is behind the leader, in {unit}", amount)
        followers = status["followers"]
        assert isinstance(followers, list)
        for field, help_text in _FOLLOWER.items():
            yield _follower_gauge(field, help_text, followers, field)
        for field, (name, help_text) in _FOLLOWER_SECONDS.items():
            yield _follower_gauge(name, help_text, followers, field, divisor=1000)
        state = GaugeMetricFamily(
            "retinue_follower_state",
            "The state of a follower as the leader sees it, always 1",
            labels=["follower", "state"],
        )
        for follower in followers:
            state.add_metric([follower["name"], str(follower.get("state"))], 1)
        yield state
        yield from self._leadership()
        yield from self._tolerance()
        build = GaugeMetricFamily("retinue_build_info", "The release, always 1", labels=["version", "peer_protocol"])
        build.add_metric([str(status["release"]), str(status["peer_protocol"])], 1)
        yield build

    def _tolerance(self) -> Iterator[Metric]:
        """Yield the number of members and, on the leader, how many of them may fail."""
        yield GaugeMetricFamily("retinue_members", "Members that this node knows of", len(self._node.members))
        tolerance = failures_survivable(self._node)
        if tolerance is not None and tolerance.elections_now is not None:
            help_text = "Further nodes, the leader among them, that may fail without stopping writes"
            yield GaugeMetricFamily("retinue_failures_survivable", help_text, tolerance.elections_now)

    def _leadership(self) -> Iterator[Metric]:
        """Yield the leader's name, age and reason, or the members that an election lacks."""
        leaders, replica = self._node.leaders, self._node.replica
        age = GaugeMetricFamily(
            "retinue_leader_age_seconds",
            "Seconds for which this node has known its current leader",
            labels=["leader", "reason"],
        )
        if leaders.leader is not None:
            age.add_metric([leaders.leader, replica.led_by], time.monotonic() - leaders.since_s)
        yield age
        missing = GaugeMetricFamily(
            "retinue_member_missing", "1 for a member that is unreachable while there is no leader", labels=["member"]
        )
        if leaders.why_nobody_leads():
            for name in replica.election.absent:
                missing.add_metric([name], 1)
        yield missing


def _follower_gauge(name: str, help_text: str, followers: list[dict[str, Any]], field: str, divisor: int = 1) -> Metric:
    gauge = GaugeMetricFamily(f"retinue_follower_{name}", help_text, labels=["follower"])
    for follower in followers:
        if isinstance(follower.get(field), int | float):
            gauge.add_metric([follower["name"]], follower[field] / divisor)
    return gauge


class RequestMetrics(Collector):
    """Collector of HTTP request counts and durations by route."""

    def __init__(self) -> None:
        self.in_flight = 0
        self._completed = defaultdict[tuple[str, str, int], int](int)
        self._in_buckets = defaultdict[tuple[str, str], list[int]](lambda: [0] * (len(DURATION_BUCKETS_S) + 1))
        self._sums_s = defaultdict[tuple[str, str], float](float)

    def count(self, path: str, method: str, status: int, duration_s: float) -> None:
        """Count a completed request."""
        self._completed[path, method, status] += 1
        self._in_buckets[path, method][bisect_left(DURATION_BUCKETS_S, duration_s)] += 1
        self._sums_s[path, method] += duration_s

    def collect(self) -> Iterator[Metric]:
        """Yield requests in flight, request counts and the duration histogram."""
        yield GaugeMetricFamily("retinue_http_requests_in_flight", "HTTP requests in flight", self.in_flight)
        completed = CounterMetricFamily(
            "retinue_http_requests",
            "HTTP requests completed, by route, method and status",
            labels=["route", "method", "status"],
        )
        for (path, method, status), count in self._completed.items():
            completed.add_metric([path, method, str(status)], count)
        yield completed
        durations = HistogramMetricFamily(
            "retinue_http_request_duration_seconds",
            "Time from a request's headers to its response, by route",
            labels=["route", "method"],
        )
        limits = [*map(str, map(float, DURATION_BUCKETS_S)), "+Inf"]
        for route, counts in self._in_buckets.items():
            durations.add_metric(route, list(zip(limits, accumulate(counts), strict=True)), self._sums_s[route])
        yield durations


def node_registry(node: Node) -> CollectorRegistry:
    """Create the metrics registry of one node; its servers register their own collectors."""
    disable_created_metrics()  # type: ignore[no-untyped-call]
    registry = CollectorRegistry()
    registry.register(NodeGauges(node))
    return registry
