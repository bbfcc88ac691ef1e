"""Prometheus metrics of the Redis server. Every label has a fixed set of values, whatever clients send."""

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.registry import Collector

from retinue.node.refusals import CONNECTION_LIMIT, REASONS

if TYPE_CHECKING:
    from prometheus_client import Metric

    from retinue.server.resp.server import RespServer

OTHER_CODE = "OTHER"
ERROR_CODES = (
    *REASONS,
    *("ERR", "EXECABORT", "NOPROTO", "NOSCRIPT", "NOTBUSY", "TRYAGAIN", "UNBLOCKED", "UNKNOWN", "WRONGTYPE"),
    *("BUSYGROUP", "NOGROUP"),
    OTHER_CODE,
)
"""The first words of errors that the metrics count. A script may reply with any other, which counts as `OTHER`."""


class RespMetrics(Collector):
    """Collector that reads the server's counters on each scrape."""

    def __init__(self, server: RespServer) -> None:
        self._server = server

    def collect(self) -> Iterator[Metric]:
        """Yield the counts of commands, errors, refusals and connections."""
        server, slowlog = self._server, self._server.slowlog
        yield _counter("commands", "Redis commands received, by command", "command", server.calls)
        slow = {name: slowlog.counts[name] for name, count in server.calls.items() if count and name != "unknown"}
        yield _counter("slow_commands", "Redis commands beyond slowlog_threshold_ms, by command", "command", slow)
        yield CounterMetricFamily("retinue_resp_slow_seconds", "The duration of those commands", slowlog.seconds)
        yield _counter("errors", "Error replies to Redis clients, by their first word", "code", server.errors)
        refusals = dict.fromkeys(REASONS.values(), 0) | {CONNECTION_LIMIT: server.refused}
        for code, reason in REASONS.items():
            refusals[reason] += server.errors[code]
        yield _counter("refusals", "Redis commands and connections that were refused, by reason", "reason", refusals)
        yield CounterMetricFamily("retinue_resp_connections", "Redis connections accepted", server.accepted)
        yield CounterMetricFamily("retinue_resp_connections_refused", "Refused at max_connections", server.refused)
        yield GaugeMetricFamily("retinue_resp_connections", "Redis connections that are open", len(server.connections))


def _counter(name: str, help_text: str, label: str, counts: Mapping[str, int]) -> Metric:
    counter = CounterMetricFamily(f"retinue_resp_{name}", help_text, labels=[label])
    for value, count in counts.items():
        counter.add_metric([value], count)
    return counter
