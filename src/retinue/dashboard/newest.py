"""The rules that decide who leads, which node has the newest data, and how another node's copy of a key relates to it.

Data is compared by the logs, and not by the versions of one key: a key that was deleted has no version, and a write
that was never saved may have the highest. docs/internals/protocol.md has the terms.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Literal

from retinue.core.entries import Entry, Kind
from retinue.core.takeover import began_below

Report = Mapping[str, Any]
"""What a node reports of itself: its `GET /status`, alone or with the fields of its `GET /replicas` added."""

Standing = Literal["current", "old", "ahead", "never_saved", "diverged"]


def leader_of(statuses: Sequence[Report]) -> str | None:
    """The name of the leader, by the `GET /status` of the nodes that respond.

    A node that claims to lead is deposed if another has promised a later epoch. A leader that does not respond itself
    is named by the nodes of its epoch that are in contact with it.
    """
    latest = max((status["epoch"] for status in statuses), default=0)
    named = {status["summary"]["leader"] for status in statuses if status["epoch"] == latest}
    silent = named - {status["node"] for status in statuses} - {None}
    return next((status["node"] for status in statuses if _leads(status, statuses)), min(silent, default=None))


def newest_of(reports: Sequence[Report]) -> Report | None:
    """The report of the node with the newest data.

    That is the leader, unless a node has promised a later epoch. Otherwise it is the node with the longest trusted
    prefix, then with the entries of the latest epoch, then with the most of them. Among equals it is the node that
    reaches the most others, because its description of the cluster is the best.
    """

    def rank(report: Report) -> tuple[int, ...]:
        followed = max(_epoch_starts(report), default=report["epoch"])
        log = report["trusted"], followed, report["last_version"]
        return not _has_diverged(report, reports), _leads(report, reports), *log, -len(report["link_problems"])

    return max(reports, key=rank, default=None)


def newest_copy_of(reports: Sequence[Report]) -> Report | None:
    """The report of the node with the newest copy of the key that the reports are about.

    That is the leader, if there is one. Entries arrive in any order, so only a leader's log has no gaps. Without a
    leader, a node that is ahead in this key wins over the node with the newest log.
    """
    newest = newest_of(reports)
    if newest is None or _leads(newest, reports):
        return newest
    ahead = [report for report in reports if standing_of(report, newest, reports) == "ahead"]
    return max([newest, *ahead], key=_known_up_to)


def may_fill_gaps(reports: Sequence[Report]) -> list[str]:
    """The names of the nodes that may have writes which the node with the newest log lacks.

    `reports` are those that the dashboard has collected, one for each node.
    """
    present = [report for report in reports if "problem" not in report]
    newest = newest_of(present)
    if newest is None or _leads(newest, present):
        return []
    others = [report for report in present if report is not newest and not _has_diverged(report, present)]
    return [report["node"] for report in others if report["last_version"] > newest["trusted"]]


def may_miss_writes(reports: Sequence[Report], status: Report) -> bool:
    """Whether so many members are missing from `reports` that all holders of a saved write may be among them."""
    present = [report for report in reports if not _has_diverged(report, reports)]
    return bool(len(status["members"]) - len(present) > status["write_quorum"])


def standing_of(report: Report, newest: Report, reports: Sequence[Report]) -> Standing:
    """How a node's copy of a key relates to that of the `newest` among `reports`."""
    if _has_diverged(report, reports):
        return "diverged"
    item, best = report["item"], newest["item"]
    if item is None and best is None:
        return "current"
    if (write := report["uncommitted"]) is not None:
        entry = Entry(write["version"], write["epoch"], Kind.NOOP)
        is_ghost = any(began_below(_epoch_starts(each), entry) for each in reports)
        was_replaced = best is not None and best["version"] < entry.version <= newest["trusted"]
        if is_ghost or was_replaced:
            return "never_saved"
    if item is not None and best is not None and item["version"] == best["version"]:
        return "current"
    # The nodes respond at different times, and entries arrive in any order. So any node may be ahead in one key.
    return "old" if _known_up_to(report) < _known_up_to(newest) else "ahead"


def _leads(report: Report, reports: Sequence[Report]) -> bool:
    return report["role"] == "leader" and all(each["epoch"] <= report["epoch"] for each in reports)


def _has_diverged(report: Report, reports: Sequence[Report]) -> bool:
    """Whether a node has committed writes that a forced promotion has given up, even if it does not know yet."""
    last_trusted = Entry(report["trusted"], report["epoch"], Kind.NOOP)
    return report["quarantined"] or any(began_below(_epoch_starts(each), last_trusted) for each in reports)


def _epoch_starts(report: Report) -> dict[int, int]:
    return dict(report.get("epoch_starts", ()))  # A status alone has none.


def _known_up_to(report: Report) -> int:
    """The last version up to which the key of this report certainly had the value that the report shows."""
    writes = filter(None, (report["item"], report["uncommitted"]))
    return int(max([report["trusted"], *(write["version"] for write in writes)]))
