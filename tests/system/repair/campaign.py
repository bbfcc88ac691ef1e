"""Schedules of faults on real homes under load, repaired by doing only what the doctor prints.

    python -m tests.system.repair.campaign 7                    one schedule, step by step
    python -m tests.system.repair.campaign 7 --faults wipe,kill lose_majority
    python -m tests.system.repair.campaign 1000 --count 100 --jobs 3

A seed determines the faults, but not the timing. Each schedule has its own user, network and process namespaces.
"""

import random
import re
import sys
from pathlib import Path

from retinue.client.cluster_url import parse_cluster_url
from retinue.core.origin import supersedes
from tests.system.repair.application import Application
from tests.system.repair.faults import Faults
from tests.system.repair.isolation import campaign_parser, run_seeds
from tests.system.repair.jobs import Jobs
from tests.system.repair.machines import Site, log
from tests.system.repair.repairing import Operator
from tests.waiting import wait_until

ROUNDS = 2


def _grow(site: Site, size: int) -> None:
    while len(site.with_nodes()) < size:
        site.spare().must(site.leader().must("retinue invite").strip())


def _replicated(site: Site, application: Application, jobs: Jobs | None) -> tuple[set[str], set[bytes]]:
    """Wait until every machine has the keys and the jobs that are acknowledged by now, and return those."""
    if jobs:
        jobs.wait_for_a_job()
    acknowledged = set(application.ledger), set(jobs.acknowledged if jobs else ())
    trusted = site.leader().status().get("trusted", 0)
    for machine in site.with_nodes():
        wait_until(lambda m=machine: m.status().get("trusted", 0) >= trusted, f"{machine} catches up", 60, poll_s=0.1)
    return acknowledged


def _bring_back(site: Site, faults: Faults) -> None:
    """Start the machines that were given up. Those that reach a recovered cluster must stop serving by themselves."""
    returning, present = list(faults.returning), site.leader().status()
    faults.bring_back()
    urls = {member["url"] for member in present["members"]}
    for machine in returning:
        status = machine.status()
        is_in_reach = not machine.is_cut_off and any(member["url"] in urls for member in status.get("members", ()))
        if is_in_reach and supersedes(present["cluster_id"], status["cluster_id"]):
            wait_until(lambda m=machine: m.status().get("shut_out"), f"{machine} shuts itself out", 30, poll_s=0.1)


def run_schedule(seed: int, folder: Path, rounds: list[list[str]], source: str, *, whole_disks: bool) -> str:
    """Run a schedule in these namespaces, and return its summary."""
    rng, site = random.Random(seed), Site(folder, source)
    size, first, faults = rng.choice([3, 3, 3, 3, 4, 5]), site.spare(), Faults(site, rng, whole_disks=whole_disks)
    ticket = first.must("retinue init").strip()
    url = first.must("retinue token create --role write --name app").strip().removeprefix("RETINUE_URL=")
    application, summary, failed = Application(site, parse_cluster_url(url).token), [], 0
    jobs = None if source else Jobs(site, application.token, application.certificates)  # A release may lack lists.
    for _ in range(2):
        site.spare().must(ticket)
    for wanted in rounds:
        _grow(site, size)
        application.wait_for_writes()
        (safe, safe_jobs), size = _replicated(site, application, jobs), 3
        faults.take_snapshot(rng.choice(site.with_nodes()))
        summary.append(",".join(faults.draw(wanted)))
        interruption = faults.interruption("home", "data", "staging", "members") if rng.random() < 0.3 else None
        operator = Operator(site, rng, interruption)
        operator.repair()
        assert not operator.was_told_of_loss or re.search("lose|wipe|damage,bad_rows|bad_rows,damage", summary[-1]), (
            "a recovery was not needed"
        )
        application.wait_for_writes()
        if operator.was_told_to_rotate:
            for command in ("retinue rotate", "retinue rotate --finish"):
                site.leader().must(command)
        if faults.returning:
            _bring_back(site, faults)
            operator.repair()
            application.wait_for_writes()
        application.check_ledger(safe, may_have_lost=operator.was_told_of_loss)
        if jobs:
            jobs.check(safe_jobs, may_have_lost=operator.was_told_of_loss)
        failed += operator.failed_commands
    application.finish()
    queue = f"; {jobs.finish()}" if jobs else ""
    site.leader().must("retinue verify")
    return (
        f"{' '.join(summary)}: {len(application.history)} operations, {len(application.ledger)} keys, "
        f"{len(application.excused)} lost as announced, {failed} advised commands failed{queue}"
    )


def main() -> int:
    parser = campaign_parser(__doc__)
    parser.add_argument("--whole-disks", action="store_true", help="draw no damaged files")
    parsed = parser.parse_args()
    if parsed.inside:
        rounds = [each.split(",") for each in parsed.faults] or [[] for _ in range(ROUNDS)]
        log(run_schedule(parsed.seed, parsed.inside, rounds, parsed.source, whole_disks=parsed.whole_disks))
        return 0
    runs = run_seeds("repair", parsed, *(["--whole-disks"] if parsed.whole_disks else []))
    return int(any(done.returncode for done in runs.values()))


if __name__ == "__main__":
    sys.exit(main())
