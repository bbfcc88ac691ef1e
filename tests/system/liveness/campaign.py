"""Schedules of lasting partial faults, under which no client may wait for more than 10 s.

    python -m tests.system.liveness.campaign 7                    one schedule, step by step
    python -m tests.system.liveness.campaign 7 --faults first_server_dead,kill_leader cut_off
    python -m tests.system.liveness.campaign 1 --count 100 --jobs 3

A seed determines the faults, but not the timing, and so not which node wins an election. A schedule that fails keeps
its folder, with the home of each node and the reports of each client.
"""

import random
import re
import sys
import time
from pathlib import Path

from retinue.lab.histories.history import Operation, OperationKind
from tests.system.liveness.clients import ACTIVITIES, KEY
from tests.system.liveness.conditions import Conditions
from tests.system.liveness.faults import Faults
from tests.system.liveness.hardware import install_disks
from tests.system.liveness.names import NameServers, host_name
from tests.system.liveness.stalls import Stalls
from tests.system.repair.isolation import campaign_parser, run_seeds
from tests.system.repair.machines import Machine, Site, log
from tests.waiting import wait_until

ROUNDS = 3
EFFECT_S = 3
"""A round lasts until the clients have made progress this long after its faults, which is twice `failover_ms`."""


def _form_cluster(nodes: list[Machine]) -> str:
    """Return the URL for applications."""
    first, *others = nodes
    ticket = first.must(f"retinue init --address {host_name(first)}").strip()
    for number, node in enumerate(others):
        if number == 2:  # A ticket admits two nodes.
            ticket = first.must("retinue invite --uses 2").strip()
        node.must(f"{ticket} --address {host_name(node)}")
    wait_until(lambda: first.status()["write_quorum"] == len(nodes) // 2, "writes need a majority", poll_s=0.2)
    return first.must("retinue token create --role write --name app").strip().removeprefix("RETINUE_URL=")


def _write_first_value(leader: Machine) -> Operation:
    invoked_ms = time.monotonic() * 1000
    version = leader.request("PUT", f"/kv/{KEY}?w=all", {"value": "first"}, timeout_s=10)["version"]
    times = {"invoked_ms": invoked_ms, "completed_ms": time.monotonic() * 1000}
    return Operation(client="schedule", kind=OperationKind.PUT, key=KEY, value="first", version=version, **times)


def run_schedule(seed: int, folder: Path, rounds: list[list[str]], source: str) -> str:
    """Run a schedule in these namespaces, and return its summary."""
    rng, site = random.Random(seed), Site(folder, source)
    install_disks(site)
    nodes = [site.spare() for _ in range(rng.choice([3, 3, 5]))]
    app, sidecar = site.spare("app"), site.spare("sidecar")
    latecomers = [site.spare(f"late{number + 1}") for number in range(len(rounds))]
    conditions = Conditions(nodes, NameServers(site))
    stalls = Stalls(conditions, _form_cluster(nodes))
    faults, first = Faults(site, conditions, stalls.check), _write_first_value(nodes[0])
    at_each_node = [f"{kind}:{node}" for kind in ("reader", "watch") for node in nodes]
    stalls.start(app, [f"{kind}:{rng.choice(nodes)}" for kind in ("Client", "AsyncClient", "lock")] + at_each_node)
    stalls.start(sidecar, [f"redis-py:{rng.choice(nodes)}"])
    stalls.wait_for_progress(0)
    for number, (wanted, latecomer) in enumerate(zip(rounds, latecomers, strict=True)):
        faults.run_round(f"{seed}/{number}", wanted)
        stalls.start(latecomer, [f"{rng.choice(list(ACTIVITIES))}:{rng.choice(nodes)}"])
        stalls.wait_for_progress(EFFECT_S)
        log(f"longest stall so far: {stalls.longest}")
    faults.end_all()
    stalls.wait_for_progress(1)
    stalls.stop()
    stalls.check_history(site.leader(), first)
    site.leader().must("retinue verify")
    return (
        f"{len(nodes)} nodes, {len(stalls.history)} operations, the rule applied {stalls.coverage:.0%} of the time, "
        f"longest stall {stalls.longest}"
    )


def main() -> int:
    parsed = campaign_parser(__doc__).parse_args()
    if parsed.inside:
        rounds = [each.split(",") for each in parsed.faults] or [[] for _ in range(ROUNDS)]
        options = ["--source", parsed.source] * bool(parsed.source) + ["--faults"] * bool(parsed.faults) + parsed.faults
        log(f"to repeat: python -m {__spec__.name} {' '.join([str(parsed.seed), *options])}")
        log(run_schedule(parsed.seed, parsed.inside, rounds, parsed.source))
        return 0
    runs = run_seeds("liveness", parsed)
    stalls = [
        (float(seconds), seed)
        for seed, done in runs.items()
        for seconds in re.findall(r"longest stall ([\d.]+) s", done.stdout or "")
    ]
    if stalls:
        print("The longest stall took {} s, in seed {}.".format(*max(stalls)))
    return int(any(done.returncode for done in runs.values()))


if __name__ == "__main__":
    sys.exit(main())
