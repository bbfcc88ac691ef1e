"""Deterministic simulation: many seeds without a violation, and every mutant of the protocol caught."""

import argparse
import gc
import json
import random
import weakref
from itertools import permutations

import msgspec
import pytest

from retinue.core.entries import Entry, Kind
from retinue.core.keyspace.collection import LIST, encode_patch
from retinue.core.messages import Confirm
from retinue.core.replica import Replica
from retinue.lab.simulator import command as simulate_command
from retinue.lab.simulator.circuit_plans import draw_circuits
from retinue.lab.simulator.collection_model import Value, value_of
from retinue.lab.simulator.disk import SimulatedDisk
from retinue.lab.simulator.faults import (
    draw_collections,
    draw_forgetful,
    draw_long_steps,
    draw_plan,
    draw_rolled_back,
    plan_of,
)
from retinue.lab.simulator.member_faults import draw_members
from retinue.lab.simulator.mutants import MUTANTS
from retinue.lab.simulator.simulation import Simulation
from tests.selection import campaign_seeds

MUTANT_SEEDS = 400
"""Seeds within which a mutant must be caught."""

KILLED_BY = {
    "abandoned-pops-kept": 0,
    "acknowledges-before-durable": 0,
    "announcements-last": 1,
    "answered-reads-repeated": 8,
    "any-disk-votes": 73,
    "batches-break": 8,
    "blocking-shares-round": 1,
    "busy-leader-is-missed": 3,
    "changes-stay-in-container": 0,
    "chosen-ids-forgotten": 0,
    "chunks-replace": 0,
    "conditions-on-pending": 0,
    "cut-links-run": 0,
    "damage-unnoticed": 2,
    "delays-are-shared": 0,
    "dirty-reads": 0,
    "fence-does-not-wait": 0,
    "first-part-is-all": 18,
    "first-slice-is-all": 4,
    "founds-with-the-fewest": 6,
    "holes-left-open": 2,
    "horizons-not-awaited": 0,
    "inherited-receipts-dropped": 8,
    "ignores-lease": 18,
    "injected-entries-count": 21,
    "kept-ids-not-saved": 0,
    "lane-goes-on": 2,
    "late-attempts-run": 43,
    "lost-pops-stay": 0,
    "lost-reads-dropped": 1,
    "merge-takes-lowest-epoch": 7,
    "messages-horizon-ignored": 5,
    "messages-not-replayed": 1,
    "no-collections-flag": 0,
    "no-epoch-check": 2,
    "no-loss-accepted": 2,
    "no-ops-unrecorded": 2,
    "no-question": 89,
    "no-receipt": 0,
    "no-record": 0,
    "no-recovery-barrier": 18,
    "no-request-id-check": 3,
    "older-link-stays": 2,
    "one-acknowledgement-too-few": 1,
    "one-bound-follower-too-few": 10,
    "one-promise-too-few": 31,
    "only-last-write-logged": 0,
    "overtakes-batches": 4,
    "overtakes-flushes": 4,
    "overtakes-readers": 13,
    "patches-not-merged": 0,
    "patches-overtake": 0,
    "pipelines-overlap": 4,
    "promise-not-durable": 1,
    "reads-before-recovery": 1,
    "reads-give-no-token": 5,
    "reads-overtake": 0,
    "reads-past-closed-batch": 1,
    "reads-past-holes": 1,
    "reads-without-lease": 1,
    "receipts-have-no-owner": 1,
    "records-horizon-ignored": 3,
    "refused-retry-is-definite": 2,
    "renewed-values-expire": 3,
    "replies-before-entry": 4,
    "replies-unconfirmed": 3,
    "reproposals-keep-old-epoch": 0,
    "rollback-unnoticed": 7,
    "rounds-follow-reads": 1,
    "runs-during-transfer": 99,
    "sessions-see-pending": 5,
    "snapshots-share-containers": 4,
    "strong-reads-judge-late": 100,
    "timeout-cuts": 9,
    "timeout-is-failure": 14,
    "transfers-undrained": 35,
    "trusts-any-prefix": 29,
    "unconfirmed-reads": 0,
    "unknown-pops-kept": 11,
    "unsafe-fence-ignored": 3,
    "versions-come-later": 3,
    "waiting-holds-nothing": 33,
    "wake-not-passed-on": 3,
    "watched-keys-forgotten": 10,
    "wiped-nodes-vote": 5,
    "writes-follow-reads": 0,
    "youngest-waiter-first": 1,
}
"""A quick seed that exposes each mutant. It is tried first; a change of the protocol may need another."""

ONLY_SCENARIOS = frozenset(
    {
        "admitted-disks-must-know",
        "any-learner-is-admitted",
        "leader-defends-itself",
        "learners-count",
        "no-ghost-rule",
        "no-hand-over",
        "no-opening-entry",
        "no-witnesses",
        "old-answers-count",
        "old-quorum-after-restart",
        "replaced-disks-campaign",
        "reproposals-count-in-any-order",
        "second-cluster-serves",
        "two-copies-of-one-request",
    }
)
"""Mutants that seeds expose too rarely to require it; `tests/scenarios` has a script for each."""

OF_MEMBERS = {name for name, mutant in MUTANTS.items() if mutant.draw is draw_members}
"""tests/core/test_members.py has a schedule for each."""

SCRIPTED = {"reads-stale-patches", "fence-commits-nothing", "lease-counts-from-response"}
"""This file, `test_fence.py` and tests/core/test_lease.py have a script for each."""


@pytest.mark.main
@pytest.mark.timeout(600)
@pytest.mark.parametrize("seeds", [range(20), *campaign_seeds(20, 20_000, 200)], ids=str)
def test_no_seed_violates_an_invariant(seeds: range) -> None:
    undecided = 0
    for seed in seeds:
        report = Simulation(seed).run()
        undecided += report.undecided
        assert not report.violations, f"./run.sh retinue simulate --seed {seed} --trace: {report.violations[:3]}"
        assert report.operations, f"seed {seed}: nothing happened"
    assert undecided <= max(len(seeds) // 20, 1)


@pytest.mark.timeout(600)
@pytest.mark.parametrize("seeds", [range(20), *campaign_seeds(20, 20_000, 200)], ids=str)
def test_no_seed_with_member_changes_violates_an_invariant(seeds: range) -> None:
    for seed in seeds:
        report = Simulation(seed, plan=plan_of(seed, draw_members)).run()
        assert not report.violations, f"./run.sh retinue simulate --members --seed {seed} --trace: {report.violations}"


@pytest.mark.timeout(600)
@pytest.mark.parametrize("seeds", [range(10), *campaign_seeds(10, 1_000, 100)], ids=str)
def test_no_seed_with_a_disk_that_is_set_back_violates_an_invariant(seeds: range) -> None:
    for seed in seeds:
        report = Simulation(seed, plan=draw_rolled_back(random.Random(f"plan {seed}"))).run()
        assert not report.violations, f"seed {seed}: {report.violations}"


@pytest.mark.timeout(600)
@pytest.mark.parametrize("seeds", [range(38, 43), *campaign_seeds(43, 1_000, 100)], ids=str)
def test_no_seed_with_retries_after_a_compaction_violates_an_invariant(seeds: range) -> None:
    for seed in seeds:
        report = Simulation(seed, plan=draw_forgetful(random.Random(f"plan {seed}"))).run()
        assert not report.violations, f"seed {seed}: {report.violations}"


@pytest.mark.timeout(600)
@pytest.mark.parametrize("seeds", [range(5), *campaign_seeds(5, 500, 50)], ids=str)
def test_no_seed_with_busy_collections_violates_an_invariant(seeds: range) -> None:
    delivered = 0
    for seed in seeds:
        simulation = Simulation(seed, plan=plan_of(seed, draw_collections))
        assert not simulation.run().violations, f"./run.sh retinue simulate --collections --seed {seed} --trace"
        delivered += sum(run.is_blocking and run.result is not None for run in simulation.collections.runs.values())
    assert delivered


@pytest.mark.timeout(600)
@pytest.mark.parametrize("seeds", [range(5), *campaign_seeds(5, 2_000, 50)], ids=str)
def test_no_seed_with_circuits_violates_an_invariant(seeds: range) -> None:
    replies = resumptions = unpositioned_reads = 0
    for seed in seeds:
        simulation = Simulation(seed, plan=plan_of(seed, draw_circuits))
        assert not simulation.run().violations, f"./run.sh retinue simulate --circuits --seed {seed} --trace"
        replies += simulation.circuits.replies
        resumptions += simulation.circuits.resumptions
        unpositioned_reads += simulation.circuits.unpositioned_reads
    assert replies > resumptions > 0
    assert unpositioned_reads


@pytest.mark.parametrize("seed", [5851, 6753])
def test_a_subscriber_that_resumes_heeds_a_deletion_of_messages_that_is_not_trusted_yet(seed: int) -> None:
    assert not Simulation(seed, plan=plan_of(seed, draw_circuits)).run().violations


@pytest.mark.parametrize("seed", [0, 1])
def test_long_steps_alone_cause_no_election(seed: int) -> None:
    assert not Simulation(seed, plan=plan_of(seed, draw_long_steps)).run().violations


def test_a_worker_whose_pop_is_overdue_leaves_no_receipt_behind() -> None:
    assert not Simulation(2126, plan=plan_of(2126, draw_collections)).run().violations


def test_a_single_node_may_reuse_the_version_of_an_entry_that_a_crash_kept_from_its_disk() -> None:
    assert not Simulation(1946, plan=plan_of(1946, draw_members)).run().violations


def test_a_run_is_freed_although_its_nodes_crashed_with_requests_in_flight() -> None:
    simulation = Simulation(1946, plan=plan_of(1946, draw_members))
    simulation.run()
    cluster = weakref.ref(simulation.cluster)
    del simulation
    gc.collect()
    assert cluster() is None


def test_a_first_leader_that_is_removed_leaves_one_cluster() -> None:
    simulation = Simulation(917, plan=draw_members(random.Random("plan 917")))
    assert not simulation.run().violations
    assert simulation.oracle.verdicts["leader"] == "removed"


@pytest.mark.parametrize("seed", range(3))
def test_a_first_leader_that_is_wiped_leaves_one_cluster(seed: int) -> None:
    """A cluster grows to five. Then its first node and another founder return blank, and are cut off for a while."""
    drawn = draw_members(random.Random("plan 19310"))
    plan = msgspec.structs.replace(drawn, write_quorum=1, founders=3, faults={"wipe": 1}, duration_ms=5000)
    simulation = Simulation(seed, plan=plan)
    cluster, faults, blank = simulation.cluster, simulation.faults, ["leader", "follower2"]
    pairs = [pair for one in blank for other in cluster.nodes.keys() - blank for pair in permutations((one, other))]

    def add_member(write_quorum: int) -> None:
        faults._request(cluster.nodes[cluster.leader()], "", faults._new_location(), write_quorum)

    def wipe() -> None:
        cluster.network.cut(pairs)
        for name in blank:
            cluster.kill(name)
            cluster.nodes[name].wipe()
            cluster.start(name)

    def schedule() -> None:
        simulation.time.at(500, add_member, 2)
        simulation.time.at(1500, add_member, 2)
        simulation.time.at(2500, wipe)
        simulation.time.at(3500, cluster.network.heal, pairs)

    faults.schedule, faults._split = schedule, lambda leader: None
    assert not simulation.run().violations
    assert simulation.oracle.verdicts["leader"] == "second_cluster"


def test_a_request_does_not_reach_a_process_that_started_after_its_link_was_opened() -> None:
    """An old disk would acknowledge for the new one, without the handshake that every real link has."""
    simulation = Simulation(0, tracing=True)
    cluster = simulation.cluster
    for name in cluster.nodes:
        cluster.start(name)
    cluster.time.run_until(1000)
    assert ("leader", "follower1") in cluster.network.links
    cluster.nodes["leader"].pause()  # so that it does not dial again
    cluster.kill("follower1")
    cluster.start("follower1")
    for name in "follower1", "follower2":
        cluster.network.send("leader", name, Confirm(1, 777))
    cluster.time.run_until(1100)
    assert {line.split()[1] for line in cluster.time.trace if "Confirm(epoch=1, round=777)" in line} == {"follower2"}


@pytest.mark.slow(unless=["6618"])
@pytest.mark.parametrize("seed", [6618, 9998, 12781])
def test_a_take_over_of_a_long_log_converges(seed: int) -> None:
    assert not Simulation(seed, plan=draw_plan(random.Random(f"plan {seed}"))).run().violations


@pytest.mark.timeout(600)
@pytest.mark.parametrize("mutant", sorted(MUTANTS.keys() - ONLY_SCENARIOS - OF_MEMBERS - SCRIPTED))
def test_seeds_catch_the_mutant(mutant: str) -> None:
    seeds = [KILLED_BY[mutant], *range(MUTANT_SEEDS)]
    simulations = (MUTANTS[mutant].simulation(seed) for seed in seeds)
    assert any(simulation.run().violations for simulation in simulations), f"{mutant} survives {MUTANT_SEEDS} seeds"


def test_a_script_catches_the_mutant_that_reads_stale_patches() -> None:
    """Seeds do not: a follower must miss the noop that replaces a patch, and get the next patch of that list."""

    def read(replica: type[Replica]) -> Value | None:
        log = replica.log_class(SimulatedDisk("disk").load())
        for version, epoch, patch in (
            (1, 1, (True, {0: b"a"})),
            (2, 1, (False, {2: b"lost"})),
            (3, 2, (False, {1: b"b"})),
        ):
            log.accept(Entry(version, epoch, Kind.PUT, "list", encode_patch(patch), LIST))
        log.trust_next()
        return value_of(log.newest("list", 2))

    assert read(Replica) == Value(LIST, (b"a",))
    assert read(MUTANTS["reads-stale-patches"].part) == Value(LIST, (b"a", b"b", b"lost"))


def test_the_same_seed_gives_the_same_run_with_a_trace_or_without() -> None:
    untraced, one, other = (Simulation(7, tracing=tracing).run() for tracing in (False, True, True))
    assert one == other
    assert msgspec.structs.replace(one, trace=()) == untraced


def command(*args: str) -> int:
    """Run `retinue simulate` with these arguments."""
    parser = argparse.ArgumentParser()
    simulate_command.add_arguments(parser)
    return simulate_command.run(parser.parse_args(args))


def test_the_command_prints_how_to_replay_a_failure(capsys: pytest.CaptureFixture[str]) -> None:
    assert command("--seeds", "2", "--seed", "1", "--jobs", "1", "--mutant", "timeout-is-failure") == 7
    assert "./run.sh retinue simulate --seed 1 --mutant timeout-is-failure --trace\n" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("args", "seeds"),
    [
        (["--seed", "3"], 1),
        (["--seed", "3", "--seeds", "2"], 2),
        (["--seeds", "3"], 3),
        (["--seeds", "16", "--seed", "20", "--jobs", "2"], 16),
    ],
)
def test_the_command_runs_the_requested_number_of_seeds(
    args: list[str], seeds: int, capsys: pytest.CaptureFixture[str]
) -> None:
    assert command(*args, "--json") == 0
    totals = json.loads(capsys.readouterr().out)
    assert (totals["seeds"], totals["violations"]) == (seeds, [])


def test_the_command_prints_the_trace_of_one_seed(capsys: pytest.CaptureFixture[str]) -> None:
    assert command("--seed", "3", "--trace") == 0
    lines = capsys.readouterr().out.splitlines()
    assert any("starts to lead" in line for line in lines)
    assert any("SaveEntries" in line for line in lines)


def test_the_command_knows_its_mutants(capsys: pytest.CaptureFixture[str]) -> None:
    assert command("--list-mutants", "--json") == 0
    assert json.loads(capsys.readouterr().out).keys() == MUTANTS.keys()
    assert command("--list-mutants") == 0
    assert command("--mutant", "no-such-rule") == 2
