"""What `GET /metrics` shows: the state of the node as gauges, and the requests to its HTTP door."""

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

if TYPE_CHECKING:
    from retinue.node.node import Node

# From a tenth of a millisecond (a write on one machine) to the longest deadline that a request may ask for.
DURATION_BUCKETS_S = (1e-4, 2.5e-4, 5e-4, 1e-3, 2.5e-3, 5e-3, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 60)

_OWN = {
    "epoch": "Epoch that this node has promised",
    "trusted": "Highest version up to which everything here is committed",
    "last_version": "Highest version here",
    "commit": "Highest committed version that this node knows of",
    "floor": "Version up to which superseded history may be gone",
    "keys": "Keys here",
    "pending_writes": "Writes that wait for their quorum",
    "watchers": "Clients that watch keys here",
    "write_quorum": "Followers that must acknowledge a write",
    "leader_changes": "Leaders that this node has followed, one after another, itself included",
    "serving": "1 on the node that takes writes",
    "quarantined": "1 on a node whose history differs from the leader's",
    "disk_low": "1 while writes are refused because the disk is nearly full",
}
_FOLLOWER = {
    "contiguous": "Version up to which a follower holds everything, as the leader knows it",
    "lag_versions": "Versions that a follower lags",
    "lag_ms": "Milliseconds that a follower lags",
    "ack_ms": "Milliseconds that a follower takes to acknowledge, a running mean",
}
# Prometheus convention is base units. These repeat fields in milliseconds under the name and help text given here.
_FOLLOWER_SECONDS = {
    "lag_ms": ("lag_seconds", "Seconds that a follower lags"),
    "ack_ms": ("ack_seconds", "Seconds that a follower takes to acknowledge, a running mean"),
}


class NodeGauges(Collector):
    """The state of a node, read when the metrics are."""

    def __init__(self, node: Node) -> None:
        self._node = node

    def collect(self) -> Iterator[Metric]:
        """One gauge for each figure, with a label where it is about a follower."""
        status = cluster_status(self._node)
        for name, meaning in _OWN.items():
            value = status.get(name)
            if isinstance(value, int | float):
                yield GaugeMetricFamily(f"retinue_{name}", meaning, value)
        yield CounterMetricFamily("retinue_leader_changes_seen", _OWN["leader_changes"], self._node.leaders.changes)
        behind = lag(self._node)
        for unit, amount in (behind | {"seconds": behind["ms"] / 1000}).items():
            yield GaugeMetricFamily(f"retinue_lag_{unit}", f"How far this node is behind the leader, in {unit}", amount)
        followers = status["followers"]
        assert isinstance(followers, list)
        for field, meaning in _FOLLOWER.items():
            yield _follower_gauge(field, meaning, followers, field)
        for field, (name, meaning) in _FOLLOWER_SECONDS.items():
            yield _follower_gauge(name, meaning, followers, field, divisor=1000)
        state = GaugeMetricFamily(
            "retinue_follower_state",
            "The state of a follower as the leader sees it, always 1",
            labels=["follower", "state"],
        )
        for follower in followers:
            state.add_metric([follower["name"], str(follower.get("state"))], 1)
        yield state
        yield from self._leadership()

    def _leadership(self) -> Iterator[Metric]:
        """Who leads, since when and why; or which members an election lacks."""
        leaders, replica = self._node.leaders, self._node.replica
        age = GaugeMetricFamily(
            "retinue_leader_age_seconds", "How long this node has heard its leader", labels=["leader", "reason"]
        )
        if leaders.leader is not None:
            age.add_metric([leaders.leader, replica.led_by], time.monotonic() - leaders.since_s)
        yield age
        missing = GaugeMetricFamily(
            "retinue_member_missing", "1 for a member that cannot be reached while nobody leads", labels=["member"]
        )
        if leaders.why_nobody_leads():
            for name in replica.election.absent:
                missing.add_metric([name], 1)
        yield missing


def _follower_gauge(name: str, meaning: str, followers: list[dict[str, Any]], field: str, divisor: int = 1) -> Metric:
    gauge = GaugeMetricFamily(f"retinue_follower_{name}", meaning, labels=["follower"])
    for follower in followers:
        if isinstance(follower.get(field), int | float):
            gauge.add_metric([follower["name"]], follower[field] / divisor)
    return gauge


class RequestMetrics(Collector):
    """What the HTTP door counts: the requests of each route, and how long they took."""

    def __init__(self) -> None:
        self.in_flight = 0
        self._answered = defaultdict[tuple[str, str, int], int](int)
        self._in_buckets = defaultdict[tuple[str, str], list[int]](lambda: [0] * (len(DURATION_BUCKETS_S) + 1))
        self._sums_s = defaultdict[tuple[str, str], float](float)

    def count(self, path: str, method: str, status: int, duration_s: float) -> None:
        """Count a request that is answered."""
        self._answered[path, method, status] += 1
        self._in_buckets[path, method][bisect_left(DURATION_BUCKETS_S, duration_s)] += 1
        self._sums_s[path, method] += duration_s

    def collect(self) -> Iterator[Metric]:
        """Both counts, and the requests that are being answered."""
        yield GaugeMetricFamily("retinue_http_requests_in_flight", "HTTP requests being answered", self.in_flight)
        answered = CounterMetricFamily(
            "retinue_http_requests",
            "HTTP requests answered, by route, method and status",
            labels=["route", "method", "status"],
        )
        for (path, method, status), count in self._answered.items():
            answered.add_metric([path, method, str(status)], count)
        yield answered
        durations = HistogramMetricFamily(
            "retinue_http_request_duration_seconds",
            "From the headers of a request to its answer, by route",
            labels=["route", "method"],
        )
        limits = [*map(str, map(float, DURATION_BUCKETS_S)), "+Inf"]
        for route, counts in self._in_buckets.items():
            durations.add_metric(route, list(zip(limits, accumulate(counts), strict=True)), self._sums_s[route])
        yield durations


def node_registry(node: Node) -> CollectorRegistry:
    """The metrics of one node; its doors register theirs."""
    disable_created_metrics()  # type: ignore[no-untyped-call]
    registry = CollectorRegistry()
    registry.register(NodeGauges(node))
    return registry
