"""Migration of results saved by earlier releases to the current settings and samples.

The files keep their samples as measured. When an experiment's settings or samples change in a way that a default does
not cover, add the conversion here; tests/releases has a result of each release.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import msgspec

from retinue.errors import SettingsError
from retinue.lab.experiments import load
from retinue.lab.experiments.contract import Experiment
from retinue.lab.histories.replicas import NodeFacts
from retinue.lab.options import ExperimentSettings
from retinue.lab.reports.folder import RunRecord, Samples, from_table, settings_from
from retinue.lab.results import NO, UNDECIDED, YES, Row
from retinue.lab.settling import EQUAL, KEPT, LINEARIZABLE

_OUTCOMES = {"refused": "not_written", "failed": "unknown"}
_DIFFERENCES = ("missing", "outdated", "undeleted")


class ConvertedRun(NamedTuple):
    """A saved run, converted to the current types."""

    experiment: Experiment[Any, Any]
    settings: ExperimentSettings
    samples: list[Any]


def restore(record: RunRecord) -> ConvertedRun:
    """The experiment, settings and samples of a record of any release. Raises `SettingsError`."""
    experiment, settings, samples = load(record.experiment), record.settings, record.samples
    if record.experiment == "throughput" and isinstance(size := settings.get("value_bytes"), int):
        settings = settings | {"value_bytes": [size]}
        samples = Samples([*samples.columns, "value_bytes"], [[*row, size] for row in samples.rows])
    try:
        if record.experiment == "quorum" and "older" in samples.columns:
            samples = _table([_quorum_sample(row) for row in _rows(samples)])
        if record.experiment == "faults" and "sort" in samples.columns:
            samples = _table([_trial_result(rows) for rows in _grouped(_rows(samples), "schedule").values()])
    except (KeyError, TypeError, ValueError) as error:
        raise SettingsError(f"The samples are damaged ({error!r}): measure again.") from None
    settings_type, sample_type = experiment.settings_type, experiment.sample_type
    return ConvertedRun(experiment, settings_from(settings_type, settings), from_table(sample_type, samples))


def comparable(record: RunRecord) -> RunRecord:
    """The record with rebuilt tables, because releases differ in the names and meanings of columns."""
    if not record.samples.rows:
        return record
    experiment, settings, samples = restore(record)
    summary = experiment.report(settings, samples).summary
    verdicts = record.summary.verdicts | summary.verdicts  # The verdict on restarts does not come from the samples.
    return msgspec.structs.replace(record, summary=msgspec.structs.replace(summary, verdicts=verdicts))


def _rows(samples: Samples) -> list[Row]:
    return [dict(zip(samples.columns, row, strict=True)) for row in samples.rows]


def _table(rows: Sequence[Row]) -> Samples:
    return Samples(list(rows[0]) if rows else [], [list(row.values()) for row in rows])


def _grouped(rows: Sequence[Row], column: str) -> defaultdict[str, list[Row]]:
    groups = defaultdict(list)
    for row in rows:
        groups[row[column]].append(row)
    return groups


def _quorum_sample(row: Row) -> Row:
    outcome = _OUTCOMES.get(row["outcome"], row["outcome"])
    return row | {"outcome": outcome, "differing": row["missing"] + row["older"] + row["other"]}


def _trial_result(rows: Sequence[Row]) -> Row:
    """Merge the legacy rows of a fault schedule, one per observation, into one sample."""
    by_sort = _grouped(rows, "sort")
    verdict = by_sort["verdict"][0] if by_sort["verdict"] else None
    return {
        "schedule": rows[0]["schedule"],
        "quorum": rows[0]["quorum"],
        "deeds": [_action_record(event, by_sort) for event in by_sort["event"]],
        "bins": [
            (row["at_ms"], row["committed"], row["refused"], row["unknown"] + row["failed"], row["waiting"])
            for row in by_sort["bin"]
        ],
        "longest_outage_ms": max((row["ms"] for row in by_sort["outage"]), default=0.0),
        "complaints": [
            {"times": row["count"], "outcome": _OUTCOMES.get(row["what"], row["what"]), "detail": row["detail"]}
            for row in by_sort["answer"]
        ],
        **{name: verdict[name] if verdict else 0 for name in ("committed", "refused", "unknown", "operations")},
        "ending": _ending(verdict, by_sort) if verdict else None,
    }


def _action_record(event: Row, by_sort: Mapping[str, Sequence[Row]]) -> Row:
    at_ms, action, node = event["at_ms"], event["what"], event["node"]
    caught_up = (row["ms"] for row in by_sort["catch-up"] if (row["at_ms"], row["node"]) == (at_ms, node))
    # An outage row has its last repair, and the time from that repair to its end.
    writes_again = (
        row["recovery_ms"]
        for row in by_sort["outage"]
        if row["what"] == f"{action} {node}" and abs(row["at_ms"] + row["ms"] - row["recovery_ms"] - at_ms) < 1e-3
    )
    times = {"caught_up_ms": next(caught_up, None), "writes_again_ms": next(writes_again, None)}
    return {"at_ms": at_ms, "action": action, "node": node, "detail": event["detail"], **times}


def _ending(verdict: Row, by_sort: Mapping[str, Sequence[Row]]) -> Row:
    nodes = [{name: row[name] for name in NodeFacts.__struct_fields__} for row in by_sort["node"]]
    differ = any(node[name] for node in nodes for name in _DIFFERENCES)
    compared = bool(nodes) or verdict["equal"]  # Followers were compared only if the leader responded.
    lost = [row["detail"] for row in by_sort["loss"]]
    return {
        "waited_ms": verdict["ms"],
        "nodes": nodes,
        "lost": lost,
        "broken": [row["detail"] for row in by_sort["broken"]],
        "compared": compared,
        "answers": {
            EQUAL: NO if differ else YES if verdict["equal"] else UNDECIDED,
            KEPT: NO if lost else YES if compared and verdict["committed"] else UNDECIDED,
            LINEARIZABLE: verdict["linearizable"],
        },
        **{name: verdict[name] for name in ("quiet_s", "undecided", "once", "few_copies")},
    }
