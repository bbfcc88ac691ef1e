"""Judging the reports of the nodes: each check names a problem and its cure. No I/O."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import Literal

import msgspec

from retinue.cli.doctor.gathering import Survey
from retinue.cli.doctor.reports import Failure, Follower, Member, Report, Status
from retinue.core.quorum import replicas_needed
from retinue.settings import is_loopback

MAX_LAG_MS = 5000
MAX_LAG_VERSIONS = 10_000
MAX_CLOCK_SKEW_MS = 1000
MIN_CERTIFICATE_DAYS = 14
DATA_LIMIT_SHARE = 0.9
DISK_RESERVES = 4
"""A disk is nearly full below this many times `min_free_bytes`."""

SHARED_SETTINGS = (
    "batch_limit", "batch_limit_bytes", "failover_ms", "heartbeat_ms", "log_retention", "memory", "peer_timeout_ms",
    "require_token", "synchronous", "tls", "value_limit_bytes", "write_timeout_ms",
)  # fmt: skip
"""Settings with which the cluster would behave differently after a failover, if they differed."""

_DAY_S, _MIB = 86_400, 1 << 20
_EARLIER = "an earlier release"


class Finding(msgspec.Struct, frozen=True):
    """One problem."""

    level: Literal["wrong", "warning"]
    """`wrong`: a part of the cluster does not work now. `warning`: a risk."""
    check: str
    member: str | None
    message: str


def diagnose(survey: Survey) -> list[Finding]:
    """All problems, those that are wrong first."""
    findings = [*_absent_members(survey), *_non_members(survey)]
    if survey.nodes:
        for check in (_leadership, _links, _replicas, _tolerance, _clocks, _releases, _settings, _exposure):
            findings += check(survey)
        for name, report in survey.nodes.items():
            findings += _space(name, survey.label(name), report)
            findings += _certificate(name, survey.label(name), report.status)
    return sorted(findings, key=lambda finding: finding.level != "wrong")


def summary(survey: Survey) -> str:
    """The cluster in one line."""
    if not survey.nodes:
        return "no member responds"
    releases = sorted({_release(report.status) for report in survey.nodes.values()})
    is_encrypted = all(report.settings.get("tls") for report in survey.nodes.values())
    spare = max(_survivable(survey) - len(survey.members) + len(survey.nodes), 0)
    return (
        f"{len(survey.nodes)} of {len(survey.members)} nodes, {' and '.join(releases)}, "
        f"{'encrypted' if is_encrypted else 'not encrypted'}; {spare or 'none'} may fail"
    )


def _release(status: Status) -> str:
    return f"release {status.release}" if status.release else _EARLIER


def _survivable(survey: Survey) -> int:
    assert survey.reference is not None
    status = survey.reference.status
    return len(survey.members) - max(replicas_needed(status.write_quorum), status.takeover_quorum)


def _leader(survey: Survey) -> Report | None:
    reference = survey.reference
    return reference if reference is not None and reference.status.node_type == "leader" else None


def _followers(survey: Survey) -> dict[str, Follower]:
    leader = _leader(survey)
    return {} if leader is None else {follower.name: follower for follower in leader.status.followers}


def _absent_members(survey: Survey) -> Iterator[Finding]:
    for member in survey.members:
        if member.name not in survey.nodes:
            found = survey.others.get(member.url) or Failure(member.url, "It was not asked.")
            where = f"{survey.label(member.name)} at {member.url}"
            what = _failed(survey, member, found) if isinstance(found, Failure) else _misplaced(survey, found.status)
            yield Finding("wrong", "node", member.name, f"{where} {what}")


def _failed(survey: Survey, member: Member, failure: Failure) -> str:
    if failure.cure:
        return f"cannot be checked. {failure.reason} {failure.cure}"
    follower = _followers(survey).get(member.name)
    if follower is not None and follower.state == "live":
        return f"does not respond here, though the leader reaches it. {failure.reason} Open that port to this machine."
    settings = {} if survey.reference is None else survey.reference.settings
    has_tickets = settings.get("tls") and settings.get("require_token")
    command = f"invite --replace {survey.label(member.name)}" if has_tickets else f"member replace {member.name} URL"
    return f"is down or silent. {failure.reason} Start or restart it; if its machine is lost, run `retinue {command}`."


def _misplaced(survey: Survey, status: Status) -> str:
    """What a node is that is not the member expected, and the cure."""
    assert survey.reference is not None
    if not status.cluster_id:
        return "has not joined the cluster yet: a leader must list it, and have a link to it."
    if status.cluster_id != survey.reference.status.cluster_id:
        return (
            f"belongs to another cluster ({status.cluster_id}). Correct the address; or stop that node, move its data "
            "directory away and start it again."
        )
    if status.node in survey.nodes:
        return f"leads to {survey.label(status.node)}: correct the address."
    return f"was {status.node}, which was removed from the cluster: stop it."


def _non_members(survey: Survey) -> Iterator[Finding]:
    """Given addresses that are not those of members."""
    listed = {member.url for member in survey.members}
    level: Literal["wrong", "warning"] = "warning" if survey.nodes else "wrong"
    for url, found in survey.others.items():
        if url in listed:
            continue
        if isinstance(found, Report):
            yield Finding(level, "address", None, f"The node at {url} {_misplaced(survey, found.status)}")
        else:
            cure = found.cure or "Start that node, or correct --url or RETINUE_URL."
            yield Finding(level, "address", None, f"{url} cannot be checked. {found.reason} {cure}")


def _leadership(survey: Survey) -> Iterator[Finding]:
    statuses = [report.status for report in survey.nodes.values()]
    leader = _leader(survey)
    if leader is None:
        followed = next((status.leader for status in statuses if status.leader), None)
        if followed is None or followed in survey.nodes:
            why = next((status.no_leader for status in statuses if status.no_leader), None)
            why = why or "Wait for the election; with failover_ms=0, run `retinue promote` for a follower."
            yield Finding("wrong", "leader", None, f"There is no leader. {why}")
        else:
            message = f"The last known leader, {survey.label(followed)}, gave no report: bring it back, or wait for an "
            yield Finding("wrong", "leader", followed, message + "election; with failover_ms=0, promote a follower.")
        return
    reached = sum(follower.state not in ("unreachable", "quarantined") for follower in leader.status.followers)
    if reached < leader.status.write_quorum:
        message = (
            f"Writes are refused: {survey.label(leader.status.node)} leads and reaches {reached} of the "
            f"{leader.status.write_quorum} followers that a write needs. Bring the others back."
        )
        yield Finding("wrong", "leader", leader.status.node, message)


def _links(survey: Survey) -> Iterator[Finding]:
    """Links between nodes that respond. Those to a node that is down follow from that."""
    running = {each.name for each in survey.members if isinstance(survey.others.get(each.url), Report)}
    running |= survey.nodes.keys()
    for name, report in survey.nodes.items():
        reasons = {probe.name: probe.problem for probe in report.probes if probe.problem}
        if report is _leader(survey):
            for follower in report.status.followers:
                if follower.state == "unreachable":
                    why = follower.link and (follower.link.refused or follower.link.unreachable)
                    reasons.setdefault(follower.name, f"{why or 'No response.'} Check its peer port and its log.")
        addresses = {probe.name: f" at {probe.peer_address}" for probe in report.probes}
        for other, reason in reasons.items():
            if other in running:
                link = f"{survey.label(name)} does not reach {survey.label(other)}{addresses.get(other, '')}"
                yield Finding("wrong", "link", name, f"{link}. {reason}")


def _replicas(survey: Survey) -> Iterator[Finding]:
    """The gravest problem of each node's copy of the data."""
    leader, followers = _leader(survey), _followers(survey)
    for name, report in survey.nodes.items():
        status, label, follower = report.status, survey.label(name), followers.get(name)
        if status.quarantined or (follower is not None and follower.state == "quarantined"):
            cure = "Stop it, move its data directory away and start it again."
            yield Finding("wrong", "quarantine", name, f"{label} is in quarantine: its history differs. {cure}")
        elif status.why_not_serving:
            yield Finding("wrong", "health", name, f"{label} does not serve. {status.why_not_serving}")
        elif not status.voter or (leader is not None and name in leader.status.without_vote):
            cure = "It gets one when it has caught up with a leader: keep the other nodes running until then."
            yield Finding("wrong", "vote", name, f"{label} has no vote, because its disk is new or lost writes. {cure}")
        elif follower is not None and follower.state != "unreachable" and _is_behind(status, follower):
            cure = "Wait; if it does not catch up, check its disk and its network."
            yield Finding(
                "wrong", "lag", name, f"{label} is catching up, {follower.lag_versions} versions behind. {cure}"
            )


def _is_behind(status: Status, follower: Follower) -> bool:
    lags = (follower.lag_ms or 0) > MAX_LAG_MS or follower.lag_versions > MAX_LAG_VERSIONS
    return lags or follower.state != "live" or not status.caught_up


def _tolerance(survey: Survey) -> Iterator[Finding]:
    assert survey.reference is not None
    tolerance = survey.reference.status.failures_survivable
    if tolerance is not None and tolerance.warning:
        yield Finding("warning", "tolerance", None, tolerance.warning)
    elif tolerance is None and len(survey.members) > 1 and _survivable(survey) < 1:
        cure = "Use three or more nodes, and a write quorum of half their number, rounded down."
        yield Finding("warning", "tolerance", None, f"The cluster survives no failure. {cure}")


def _clocks(survey: Survey) -> Iterator[Finding]:
    """Compare each clock with the median one. A slow response widens a node's range, so it raises no alarm."""
    offsets = sorted(
        (report.status.time_ms - report.responded_ms, report.status.time_ms - report.asked_ms, name)
        for name, report in survey.nodes.items()
        if report.status.time_ms is not None
    )
    for low, high, name in offsets:
        median_low, median_high, median = offsets[(len(offsets) - 1) // 2]
        for skew_ms, direction in (low - median_high, "ahead of"), (median_low - high, "behind"):
            if skew_ms > MAX_CLOCK_SKEW_MS:
                message = (
                    f"The clock of {survey.label(name)} is {skew_ms / 1000:.1f} s {direction} that of "
                    f"{survey.label(median)}, so keys would expire early or late: run NTP on all machines."
                )
                yield Finding("warning", "clock", name, message)


def _differences(survey: Survey, values: Mapping[str, str]) -> str:
    """Each value with the nodes that have it; empty if all agree."""
    holders = defaultdict(list)
    for name, value in values.items():
        holders[value].append(survey.label(name))
    return "; ".join(f"{value} on {', '.join(names)}" for value, names in holders.items()) if len(holders) > 1 else ""


def _releases(survey: Survey) -> Iterator[Finding]:
    def build(status: Status) -> str:
        return _release(status) + (f" with peer protocol {status.peer_protocol}" if status.peer_protocol else "")

    if differences := _differences(survey, {name: build(each.status) for name, each in survey.nodes.items()}):
        message = f"The releases differ: {differences}. Upgrade the older nodes, one at a time."
        yield Finding("warning", "release", None, message)


def _settings(survey: Survey) -> Iterator[Finding]:
    for setting in SHARED_SETTINGS:
        values = {name: each.settings[setting] for name, each in survey.nodes.items() if setting in each.settings}
        texts = {name: json.dumps(value).removesuffix(".0") for name, value in values.items()}
        if differences := _differences(survey, texts):
            message = f"The setting {setting} differs: {differences}. Give all nodes the same value."
            yield Finding("warning", "settings", None, message)


def _exposure(survey: Survey) -> Iterator[Finding]:
    exposed = {
        survey.label(name): report.settings
        for name, report in survey.nodes.items()
        if not is_loopback(str(report.settings.get("host", "localhost")))
    }
    if plain := [label for label, settings in exposed.items() if not settings.get("tls")]:
        message = f"Traffic beyond loopback is not encrypted on {', '.join(plain)}: set tls=true on all nodes."
        yield Finding("warning", "encryption", None, message)
    public = [label for label, each in exposed.items() if not (each.get("token_file") or each.get("require_token"))]
    if public:
        cure = "create a token with `retinue token create`, and set token_file on all nodes"
        yield Finding("warning", "tokens", None, f"Anyone who reaches {', '.join(public)} can read and write: {cure}.")


def _space(name: str, label: str, report: Report) -> Iterator[Finding]:
    status, reserve = report.status, report.settings.get("min_free_bytes")
    free = status.disk_free_bytes
    left = "" if free is None else f" ({free / _MIB:.0f} MiB free)"
    if status.disk_low:
        message = f"The disk of {label} is too full for writes{left}: free some space, or lower min_free_bytes."
        yield Finding("wrong", "disk", name, message)
    elif free is not None and isinstance(reserve, int) and free < DISK_RESERVES * reserve:
        yield Finding("warning", "disk", name, f"The disk of {label} is nearly full{left}: free some space.")
    if status.max_data_bytes and (share := status.data_bytes / status.max_data_bytes) >= DATA_LIMIT_SHARE:
        message = (
            f"The data on {label} is at {share:.0%} of max_data_bytes, where a leader refuses writes that add to it: "
            "delete keys, or raise the limit."
        )
        yield Finding("warning", "data_limit", name, message)


def _certificate(name: str, label: str, status: Status) -> Iterator[Finding]:
    left_s = status.certificate_expiry_s
    if left_s is not None and left_s < MIN_CERTIFICATE_DAYS * _DAY_S:
        when = f"expires in {left_s / _DAY_S:.1f} days" if left_s > 0 else "has expired"
        message = f"The certificate of {label} {when}: renew its tls_cert_file, which the node then reloads."
        yield Finding("warning" if left_s > 0 else "wrong", "certificate", name, message)
