"""The probes on real processes: each switch of the test server gives its finding and no other."""

from dataclasses import replace

import pytest
import uvloop

from retinue.lab.grader.probes.queues import single_write
from retinue.lab.grader.probes.starting import discover_with_retries
from retinue.lab.grader.probes.subject import Subject, pools_at
from retinue.lab.targets.foreign.discovery import DiscoveryOptions
from tests.lab.grader.processes import check_all, findings_of, found, processes_of
from tests.lab.grader.variants import FAULTS, HOSTILE, PERL_FAULTS, QUIRKS, draw
from tests.selection import scaled

ONLY_IN_DOCKER = "followers share a container"
SWITCHES = [None, *(name for name in FAULTS if name != ONLY_IN_DOCKER)]
RUNS = scaled(20)


def mismatches(variants, at_once):
    """The findings that are wrong or missing, and the undecided ones that do not say what to do."""
    wrong = []
    for variant, findings in zip(variants, check_all(variants, at_once), strict=True):
        differing = found(findings) ^ {name for name, _ in variant.faults}
        differing |= {each.fault for each in findings if (each.label == "undecided") != bool(each.advice)}
        wrong += [
            (variant.faults, each.label, each.fault, each.evidence) for each in findings if each.fault in differing
        ]
    return wrong


def with_faults(variant, *names):
    for name in names:
        variant = variant.with_fault(name)
    return variant


@pytest.mark.timeout(600)
@pytest.mark.slow(unless=["common"])
@pytest.mark.parametrize("chosen", [(0, 3), (1, 2)], ids=["common", "slow to show"])
def test_a_correct_solution_passes_and_faults_are_told_apart(chosen):
    cold = replace(draw(4), quirk="slow first write")
    variants = [
        draw(1),
        with_faults(draw(2), "lost sends", "old value wins", "leader counted", "failure only in the body"),
        with_faults(draw(3), "waits for all", "delete comes back", "follower takes writes", "versions restart"),
        with_faults(cold, "sends queue in a pool", "delete not sent", "success without quorum"),
    ]
    assert mismatches([variants[index] for index in chosen], len(chosen)) == []


def test_a_check_that_runs_out_of_time_blames_nobody():
    findings = findings_of(draw(1), limit_s=0.001)
    assert {each.label for each in findings} == {"undecided"}
    assert all("no fault of the solution" in each.evidence and each.advice for each in findings)


@pytest.mark.slow(unless=["responds last"])
@pytest.mark.parametrize("faults", [(), ("success without quorum",)], ids=["responds last", "responds first"])
def test_the_copies_of_a_blocked_leader_are_seen(faults):
    """The five delays add up, so the copies are overdue by the time that the leader sends them."""
    variant = with_faults(draw(1).with_fault("sends one by one", "sleeps block the event loop"), *faults)

    async def start(nodes, delay_s):
        values = dict.fromkeys(variant.delay_variables, f"{delay_s * variant.units_per_second:g}")
        return await nodes.start(values, values)

    async def track(nodes):
        subject = Subject(lambda _: None)
        search = DiscoveryOptions(None, nodes.source_paths, False, 6)
        await discover_with_retries(subject, await start(nodes, 0), search)
        subject.connect(pools_at(await start(nodes, 1)), subject.target.api)
        return [copy for _ in range(2) for copy in (await single_write(subject, 1000)).copies]

    with processes_of(variant) as nodes:
        assert [copy.has_arrived for copy in uvloop.run(track(nodes))] == [True] * 10


@pytest.mark.long
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("switch", SWITCHES)
def test_each_switch_gives_its_finding_and_no_other(switch):
    first = RUNS * SWITCHES.index(switch)
    variants = [draw(seed) for seed in range(first, first + RUNS)]
    if switch:
        forms = FAULTS[switch]
        variants = [variant.with_fault(switch, forms[number % len(forms)]) for number, variant in enumerate(variants)]
    assert mismatches(variants, RUNS) == []


@pytest.mark.long
@pytest.mark.timeout(600)
def test_another_language_and_hostile_responses():
    variants = [draw(0, language="perl"), *(draw(1, name, "perl") for name in PERL_FAULTS if name != ONLY_IN_DOCKER)]
    variants += [draw(seed).with_hostility(form) for seed, form in enumerate(HOSTILE)]
    assert mismatches(variants, len(variants)) == []


@pytest.mark.long
@pytest.mark.timeout(600)
def test_slow_leaders_and_short_timeouts_are_no_faults():
    variants = [replace(draw(seed), quirk=quirk) for quirk in QUIRKS for seed in range(3)]
    assert mismatches(variants, len(variants)) == []


@pytest.mark.long
@pytest.mark.timeout(600)
def test_a_leader_that_does_not_wait_gets_the_right_unit():
    """It cannot hang under a delay that is too long, so its sends would look lost."""
    faults = ("sends queue in a pool", "delete not sent", "success without quorum")
    variants = [with_faults(replace(draw(seed), delay_unit="seconds"), *faults) for seed in range(4, 10)]
    assert mismatches(variants, len(variants)) == []


def labels(variant, *names, **options):
    by_name = {each.fault: each.label for each in findings_of(variant, **options)}
    return [by_name[name] for name in names]


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_followers_that_cannot_be_read_are_no_evidence():
    variant = replace(draw(1), quirk="followers serve no reads")
    assert labels(variant, "leader counted", "quorum ignored") == ["undecided"] * 2


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_failure_that_short_delays_hide_is_not_ok():
    name = "a dead follower fails writes"
    assert labels(replace(draw(1), faults=((name, "noticed late"),)), name) != ["ok"]


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize(("followers", "fault"), [(3, "leader counted"), (4, "leader counted"), (3, "quorum ignored")])
def test_fewer_followers(followers, fault):
    assert found(findings_of(draw(1).with_fault(fault), followers)) == {fault}
