"""The checks of whether each member takes part, and whether the cluster has a leader that can write."""

import shlex
from collections.abc import Iterator
from typing import Literal
from urllib.parse import urlsplit

from retinue.cli.doctor import survivors
from retinue.cli.doctor.checks import Check
from retinue.cli.doctor.cures import HERE, Cure, Finding, Step, Steps
from retinue.cli.doctor.damage import check_damage, salvage_beyond
from retinue.cli.doctor.gathering import Survey
from retinue.cli.doctor.reports import Failure, Machine, NodeReport
from retinue.cluster.home import addresses
from retinue.plumbing.status import FollowerStatus, MemberStatus, Status

MAX_LAG_MS = 5000
MAX_LAG_VERSIONS = 10_000


def check_availability(survey: Survey) -> list[Finding]:
    """Check the members, the leader, the links and the replicas. Returns the findings in the order to cure them."""
    own = list(_own_machine(survey))
    findings = [*own, *_moved_members(survey), *_absent_members(survey, bool(own)), *_non_members(survey, bool(own))]
    findings += check_damage(survey)
    if survey.nodes:
        findings += [*_leadership(survey), *_links(survey), *_replicas(survey)]
    elif survey.has_homes and survey.reference is not None and not survey.waiting:
        findings += _lost_data(survey)
    return findings


def _lost_data(survey: Survey) -> Iterator[Finding]:
    """The finding for a cluster in which some nodes respond, but none of them is a member with data."""
    all_respond = all(isinstance(each, NodeReport) for each in survey.others.values())
    if all_respond or not survey.members:
        restore = Step(HERE, action="run `retinue leave --force` everywhere, then `retinue restore FILE --home`")
        problem = "No member that responds has data." + ("" if all_respond else " Bring back the others if you can.")
        cures = [Cure([restore], "always" if all_respond else "machine_lost")]
        yield Finding("wrong", Check.NODE, None, problem, cures)


def _followers(survey: Survey) -> dict[str, FollowerStatus]:
    leader = survey.leader
    return {} if leader is None else {follower.name: follower for follower in leader.status.followers}


def _own_machine(survey: Survey) -> Iterator[Finding]:
    """The finding on this machine's node, from what only this machine knows: its home, process and address."""
    if (own := survey.machine) is None:
        return
    member = next((each.name for each in survey.members if each.label == own.label), None)
    if found := _own_process(survey, own, member) or _own_membership(survey, own, member):
        yield Finding("wrong", Check.MACHINE, member, *found)


def _own_process(survey: Survey, own: Machine, member: str | None) -> tuple[str, list[Cure]] | None:
    """The problem and its cures if this machine's node does not run or does not serve; otherwise `None`."""
    steps, status = Steps(survey), survey.own and survey.own.status
    start, leave = Cure([steps.run(HERE, "start")]), [steps.leave(HERE)]
    if own.lost_address and member in survey.nodes:
        return f"This machine is a clone of {own.label}, which responds elsewhere.", [Cure(leave)]
    if own.lost_address:
        problem = f"This machine no longer has the address {own.lost_address}."
        return problem, [Cure(leave, "machine_stale"), Cure([steps.run(HERE, "move")])]
    if status and status.is_shut_out:
        return f"The node on this machine does not serve. {status.why_not_serving}", [Cure(leave)]
    if own.is_joining:
        return f"{own.label} has not finished joining.", [start, Cure(leave, "still_wrong")]
    if not own.is_running:
        last_resort = leave if member is None else steps.resync(member)
        if not survey.nodes:  # No member responds, so this node may have the only replica of the data.
            last_resort = [steps.run(HERE, "logs")]
        return f"The node of {own.label} is not running.", [start, Cure(last_resort, "still_wrong")]
    if isinstance(failure := survey.others.get(own.url), Failure) and not failure.cure:
        restart = [steps.run(HERE, "restart")]
        # A node that loads its data does not listen yet.
        cures = [Cure(restart)] if failure.is_silent else [Cure(steps.wait()), Cure(restart, "still_wrong")]
        return f"The node of {own.label} runs, and gives no report. {failure.reason}", cures
    return None


def _own_membership(survey: Survey, own: Machine, member: str | None) -> tuple[str, list[Cure]] | None:
    """The problem and its cures if this machine's node may not be the member that the others expect; else `None`."""
    status, leave = survey.own and survey.own.status, [Steps(survey).leave(HERE)]
    if_stale, others = Cure(leave, "machine_stale"), survey.nodes.keys() - {status and status.node}
    if member is not None and survey.url(member) != own.listed_url and member not in others:
        problem = f"{own.label} runs at {own.listed_url}, and the cluster looks for it at {survey.url(member)}."
        return problem, [if_stale, Cure(_move(survey, member))]
    if not status:
        return None
    is_listed = member is not None or status.node in survey.nodes
    if survey.own and survey.own.is_waiting:
        is_listed = any(survey.waiting.get(each.name) is survey.own for each in survey.members)
    if survey.nodes and not is_listed:
        return f"The node on this machine is no member of the cluster at {_reference_url(survey)}.", [Cure(leave)]
    if unverified := survivors.unverified(survey):
        label = survey.label(unverified[0])
        return f"{label} cannot be checked. If `recover` has run there, this machine is outdated.", [if_stale]
    address = urlsplit(own.listed_url).hostname or ""
    found = [survey.others.get(each.url) for each in survey.members if each.name != status.node]
    if found and all(isinstance(each, Failure) for each in found) and not addresses.is_own(address):
        problem = (
            f"{own.label} reaches no other member, and this machine does not have its address {address}. Unless that "
            "is forwarded here, the machine is a clone or has a new address."
        )
        move = Step(HERE, action="run `retinue move --address ADDRESS` with the new one")
        return problem, [if_stale, Cure([move], "address_changed")]
    return None


def _reference_url(survey: Survey) -> str:
    assert survey.reference is not None
    return survey.reference.status.own_url or survey.reference.url


def _move(survey: Survey, name: str) -> list[Step]:
    """The `retinue move` command that gives a member its machine's address, and sends that to the responding nodes."""
    others = [urlsplit(each.status.own_url).netloc for other, each in survey.nodes.items() if other != name]
    return [Steps(survey).run(survey.label(name), shlex.join(["move", *others]))]


def _moved_members(survey: Survey) -> Iterator[Finding]:
    """A finding for each member that other members list under an earlier address."""
    for name, report in survey.nodes.items() if survey.has_homes else ():
        listed = {each.url for other in survey.nodes.values() for each in other.status.members if each.name == name}
        if old := sorted(listed - {report.status.own_url}):
            problem = f"{survey.label(name)} runs at {report.status.own_url}, and others look for it at {old[0]}."
            yield Finding("wrong", Check.ADDRESS, name, problem, [Cure(_move(survey, name))])


def _absent_members(survey: Survey, is_own_reported: bool) -> Iterator[Finding]:
    own = survey.machine
    for member in survey.members:
        if member.name in survey.nodes or member.name in survey.waiting:
            continue
        found = survey.others.get(member.url) or Failure(member.url, "It was not asked.")
        if is_own_reported and own is not None and (member.label, member.url) == (own.label, own.listed_url):
            continue
        what, cures = (
            _failed(survey, member, found) if isinstance(found, Failure) else _wrong_node(survey, member, found)
        )
        yield Finding("wrong", Check.NODE, member.name, f"{survey.label(member.name)} at {member.url} {what}", cures)


def _failed(survey: Survey, member: MemberStatus, failure: Failure) -> tuple[str, list[Cure]]:
    steps, name = Steps(survey), member.name
    if failure.is_damaged:
        return f"cannot be checked. {failure.reason}", [Cure([Step(HERE, action=failure.cure)])]
    if failure.cure:
        cures = [Cure([Step(HERE, action=failure.cure)], "still_wrong" if survey.has_homes else "always")]
        stale = [Cure(_start_over(survey, name), "machine_stale")] if survey.has_homes else []
        return f"cannot be checked. {failure.reason}", [*stale, *cures]
    follower = _followers(survey).get(name)
    if follower is not None and follower.state == "live":
        cures = [_if_blocked(survey, name), Cure(steps.wait())]
        return f"does not respond here, though the leader reaches it. {failure.reason}", cures
    cures = _if_moved(survey, name) or [_if_blocked(survey, name)]
    cures += [Cure(steps.restart(name), "machine_up"), *_if_lost(survey, name)]
    return f"is down or silent. {failure.reason}", cures


def _if_blocked(survey: Survey, name: str) -> Cure:
    ports = Steps(survey).do(name, "open its HTTP port to this machine and its peer port to all members")
    return Cure([ports], "network_blocked")


def _if_moved(survey: Survey, name: str) -> list[Cure]:
    """The cures for a member whose address may have changed.

    The network comes first, because `retinue move` needs it.
    """
    return [_if_blocked(survey, name), Cure(_move(survey, name), "address_changed")] if survey.has_homes else []


def _if_lost(survey: Survey, name: str) -> list[Cure]:
    """The cure that replaces a lost member, if that loses no data. Otherwise the finding `majority` has the cure."""
    if not survivors.has_safe_repair(survey):
        return []
    steps = Steps(survey)
    return [Cure([*steps.needed_promotion(), *steps.replace(name)], "machine_lost")]


def _start_over(survey: Survey, name: str) -> list[Step]:
    steps = Steps(survey)
    if not survivors.has_safe_repair(survey):
        return [steps.leave(survey.label(name))] if survey.has_homes else steps.resync(name)
    return [*steps.needed_promotion(), *steps.rejoin(name)]


def _wrong_node(survey: Survey, member: MemberStatus, found: NodeReport) -> tuple[str, list[Cure]]:
    """The problem and its cures if the node at a member's address is not that member."""
    steps, status, name = Steps(survey), found.status, member.name
    what = _misplaced(survey, status)
    if not status.cluster_id:
        can_wait = survivors.has_safe_repair(survey)
        cure = [*steps.needed_promotion(), *steps.wait()] if can_wait else steps.wait()
        return what, [Cure(cure), Cure(_start_over(survey, name), "still_wrong")]
    if status.is_shut_out:
        return what, [*_if_moved(survey, name), Cure(_start_over(survey, name))]
    if status.node in survey.nodes and survey.reference and status.cluster_id == survey.reference.status.cluster_id:
        correct = Cure([Step(HERE, action="correct the address")], "still_wrong" if survey.has_homes else "always")
        return what, [*_if_moved(survey, name), *_if_lost(survey, name), correct]
    return what, [*_if_moved(survey, name), Cure(_start_over(survey, name), "machine_stale"), *_if_lost(survey, name)]


def _misplaced(survey: Survey, status: Status) -> str:
    """Describe a node that is not the expected member, as the rest of a sentence that begins with the node's name."""
    assert survey.reference is not None
    if not status.cluster_id:
        return "has no data yet: a leader must list it, and have a link to it."
    if status.shut_out and not status.removed:
        return f"does not serve. {status.why_not_serving}"
    if status.cluster_id != survey.reference.status.cluster_id:
        return f"belongs to another cluster ({status.cluster_id})."
    if status.node in survey.nodes:
        return f"leads to {survey.label(status.node)}."
    return f"was {status.own_label}, which was removed from the cluster."


def _non_members(survey: Survey, is_own_reported: bool) -> Iterator[Finding]:
    """A finding for each given address that is not the address of a member."""
    listed = {member.url for member in survey.members}
    if survey.machine is not None and (is_own_reported or survey.machine.listed_url in listed):
        listed |= {survey.machine.url, survey.machine.listed_url}
    level: Literal["wrong", "warning"] = "warning" if survey.nodes else "wrong"
    steps, correct = Steps(survey), Step(HERE, action="correct --url or RETINUE_URL")
    for url, found in survey.others.items():
        machine = urlsplit(url).hostname or url
        # A home's node corrects its own list of addresses.
        if url in listed or (survey.machine is not None and survey.nodes):
            continue
        if isinstance(found, NodeReport):
            if survey.has_homes and not survey.members:  # `_lost_data` reports this case.
                continue
            cures = [Cure([steps.leave(machine), correct] if found.status.is_shut_out else [correct])]
            yield Finding(level, Check.ADDRESS, None, f"The node at {url} {_misplaced(survey, found.status)}", cures)
        else:
            start = steps.run(machine, "restart") if survey.has_homes else Step(machine, action="start that node")
            cures = [Cure([start], "machine_up"), *([] if survey.machine else [Cure([correct], "still_wrong")])]
            cures = [Cure([Step(HERE, action=found.cure)])] if found.cure else cures
            yield Finding(level, Check.ADDRESS, None, f"{url} cannot be checked. {found.reason}", cures)


def _leadership(survey: Survey) -> Iterator[Finding]:
    steps, leader = Steps(survey), survey.leader
    statuses = [report.status for report in survey.nodes.values()]
    followed = next((each.leader for each in statuses if each.leader and each.leader not in survey.nodes), None)
    can_go_on = survivors.has_safe_repair(survey)
    if not (can_go_on or survivors.healing(survey)) and (leader is not None or followed is None):
        yield _lost_majority(survey)
    wait = [Cure(steps.wait())]
    if leader is None:
        best = survivors.most_advanced(survey, survivors.voters(survey))
        is_manual = survey.nodes[best].settings.get("failover_ms") == 0
        promotion = Cure([steps.send(best, "promote")], "always" if is_manual else "still_wrong")
        cures = wait if not can_go_on else [promotion] if is_manual else [*wait, promotion]
        if followed is None:
            why = next((status.no_leader for status in statuses if status.no_leader), "")
            yield Finding("wrong", Check.LEADER, None, f"There is no leader. {why}".rstrip(), cures)
        else:
            problem = f"The last known leader, {survey.label(followed)}, gave no report."
            yield Finding("wrong", Check.LEADER, followed, problem, cures)
        return
    reached = sum(follower.state not in ("unreachable", "quarantined") for follower in leader.status.followers)
    if reached < leader.status.write_quorum:
        problem = (
            f"Writes are refused: {survey.label(leader.status.node)} leads and reaches {reached} of the "
            f"{leader.status.write_quorum} followers that a write needs. Bring the others back."
        )
        yield Finding("wrong", Check.LEADER, leader.status.node, problem, wait)


def _lost_majority(survey: Survey) -> Finding:
    best = survivors.most_advanced(survey)
    absent = survivors.absent(survey)
    problem = (
        f"Only {len(survivors.voters(survey))} of the {len(survey.members)} members respond and have a vote, and the "
        f"cluster needs {survivors.voters_needed(survey)}."
    )
    if absent:
        problem += f" Bring back {' or '.join(absent)} if you can."
    problem += f" Going on with {survey.label(best)} alone, which has the most data, may lose acknowledged writes."
    if salvage := salvage_beyond(survey, best):
        problem += " Damaged files may have some of those."
    cure = [*salvage, *_accept_loss(survey, best)]
    return Finding("wrong", Check.MAJORITY, None, problem, [Cure(cure, "machine_lost" if absent else "always")])


def _accept_loss(survey: Survey, survivor: str) -> list[Step]:
    """The command that continues with one survivor, and accepts the loss of writes.

    For homes it is `retinue recover`, unless all of them run and damage has taken their votes. Otherwise it is a
    promotion with `--accept-loss`.
    """
    steps = Steps(survey)
    is_damage = any(each.status.damage and not each.status.voter for each in survey.reports.values())
    if survey.has_homes and (survivors.absent(survey) or not is_damage):
        return [steps.send(survivor, "recover --yes")]
    # While a voter responds, only a voter may lead. Its promotion fetches the survivor's data.
    voters = [name for name in survivors.voters(survey) if not survey.nodes[name].status.quarantined]
    return [steps.send(survivors.most_advanced(survey, voters), "promote --accept-loss")]


def _links(survey: Survey) -> Iterator[Finding]:
    """A finding for each broken link between running nodes.

    A link to a node that is down needs no finding of its own.
    """
    steps = Steps(survey)
    running = survivors.running(survey) - survey.waiting.keys()
    for name, report in survey.nodes.items():
        reasons = {probe.name: probe.problem for probe in report.probes if probe.problem}
        if report is survey.leader:
            for follower in report.status.followers:
                if follower.state != "unreachable" or follower.name in reasons:
                    continue
                why = follower.link and (follower.link.refused or follower.link.unreachable)
                if follower.link and follower.link.connected and not why and follower.name in survey.nodes:
                    yield _late_follower(survey, name, follower.name)
                else:
                    reasons[follower.name] = f"{why or 'No response.'} Check its peer port and its log."
        addresses = {probe.name: f" at {probe.peer_address}" for probe in report.probes}
        for other, reason in reasons.items():
            if other in running:
                link = f"{survey.label(name)} does not reach {survey.label(other)}{addresses.get(other, '')}"
                port = Cure([steps.do(other, f"open its peer port to {survey.label(name)}")], "network_blocked")
                cures = [port, Cure(steps.wait()), Cure(steps.restart(other), "still_wrong")]
                yield Finding("wrong", Check.LINK, name, f"{link}. {reason}", cures)


def _late_follower(survey: Survey, leader: str, name: str) -> Finding:
    """The finding for a follower that does not respond to the leader in time, although their link is open.

    Such a follower also accepts new connections, so a closed port is not the cause.
    """
    steps, status = Steps(survey), survey.nodes[name].status
    problem = f"{survey.label(name)} does not respond to {survey.label(leader)} in time, though their link is open."
    if status.has_slow_disk:
        problem += f" Its disk is slow: a sync takes {status.sync_ms:.0f} ms."
        cures = [Cure([steps.relieve_disk(name), *steps.wait()])]
    else:  # The disk may still be the cause: it takes several commits to measure it.
        problem += " Its disk or its machine may be overloaded, or the link may lose packets."
        cures = [Cure(steps.wait()), Cure(steps.restart(name), "still_wrong")]
    return Finding("wrong", Check.LINK, leader, problem, cures)


def _replicas(survey: Survey) -> Iterator[Finding]:
    """A finding for the most serious problem of each node's replica."""
    steps, leader, followers = Steps(survey), survey.leader, _followers(survey)
    for name, report in survey.nodes.items():
        status, label, follower = report.status, survey.label(name), followers.get(name)
        wait, resync = Cure(steps.wait()), steps.resync(name)
        if status.quarantined or (follower is not None and follower.state == "quarantined"):
            yield Finding(
                "wrong", Check.QUARANTINE, name, f"{label} is in quarantine: its history differs.", [Cure(resync)]
            )
        elif status.damage is not None and status.damage.state == "catching_up":
            continue  # `check_damage` reports this case.
        elif status.why_not_serving:
            cures = [wait, Cure(steps.restart(name), "still_wrong")]
            yield Finding("wrong", Check.HEALTH, name, f"{label} does not serve. {status.why_not_serving}", cures)
        elif not status.voter or (leader is not None and name in leader.status.without_vote):
            problem = (
                f"{label} has no vote, because its disk is new or lost writes. It gets one when it has caught up with "
                "a leader: keep the other nodes running until then."
            )
            yield Finding("wrong", Check.VOTE, name, problem, [wait])
        elif follower is not None and follower.state != "unreachable" and _is_behind(status, follower):
            check = Cure([steps.do(name, "check its disk and its network")], "still_wrong")
            problem = f"{label} is catching up, {follower.lag_versions} versions behind."
            yield Finding("wrong", Check.LAG, name, problem, [wait, check])


def _is_behind(status: Status, follower: FollowerStatus) -> bool:
    lags = (follower.lag_ms or 0) > MAX_LAG_MS or follower.lag_versions > MAX_LAG_VERSIONS
    return lags or follower.state != "live" or not status.caught_up
