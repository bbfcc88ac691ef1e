"""What the page of a `quorum` run shows beside its analyses: the workload, and a short table of the latencies."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from retinue.checking.diagnosis import counted
from retinue.lab.results import ResultTable, table

SHORT_COLUMNS = ("quorum", "mean (ms)", "p50 (ms)", "p95 (ms)", "p99 (ms)", "failed")


def workload_of(settings: Mapping[str, Any]) -> str:
    """The sentence that states the workload, from a record's settings."""
    writes, readers = settings["writes"], settings["readers"]
    keys, concurrency = min(settings["keys"], writes), min(settings["concurrency"], writes)
    reads = f", with {counted(readers, 'client')} reading meanwhile" if readers else ""
    return (
        f"The workload at each quorum is {counted(writes, 'write')} to {counted(keys, 'key')}, "
        f"{concurrency:,} at a time{reads}."
    )


def short_table(full: ResultTable) -> ResultTable:
    """The main columns of a run's first table."""
    rows = (dict(zip(full.columns, row, strict=True)) for row in full.rows)
    return table(
        "Write latency in figures",
        ({column: row.get(column) for column in SHORT_COLUMNS} for row in rows),
        "Half of the acknowledged writes took at most p50, 95 % at most p95, and 99 % at most p99. "
        "A failed write got no acknowledgement.",
    )
