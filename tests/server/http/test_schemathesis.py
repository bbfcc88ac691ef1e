"""Schemathesis against real nodes, with all its default checks: the API matches the OpenAPI document.

`GET /watch` and `GET /events` are excluded, because their responses never end; test_watch.py and tests/server/feed
check them against their schemas. Each of two probes is excluded where it returns 503 by design: `GET /replica` on a
leader, `GET /leader` on a follower.

A read waits for the version in its session token, so the token is one that the node has issued. In a cluster, timeouts
and lag limits are fixed at generous values, because limits that the nodes cannot meet are a 503 or 504 by design. A
single leader waits for no other node, so there they are generated freely, but for timeouts that could pass before a
write begins.

Schemathesis loads the OpenAPI document once. Removing a member lowers the largest quorum, which makes that document
outdated. So at the leader of a cluster, the removal of a member has a run of its own.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.serving import Cluster, Served, StartLeader

pytestmark = pytest.mark.full

ENDLESS = ("GET /watch", "GET /events")
DIALING = ("POST /members", "PUT /members/{name}", "POST /join", "PUT /addresses")
"""These would make the node connect to generated addresses."""
WITHOUT = """
[[operations]]
include-name = "{operation}"
enabled = false
"""
RECORDS = """
# The schema of a record does not describe the elements of each type of collection. Wrong ones are a 422.
[[operations]]
include-name = "POST /records"
checks.positive_data_acceptance.expected-statuses = [200, 403, 422]
"""
BATCHES = """
# A valid batch has conditions in its body, which need not hold.
[[operations]]
include-name = "POST /batch"
checks.positive_data_acceptance.expected-statuses = [200, 403, 409, 412]
"""
ALONE = """
hooks = "{hooks}"

[parameters]
"query.min_version" = "{session}"
"""
IN_A_CLUSTER = """
hooks = "{hooks}"

[parameters]
"query.timeout_ms" = 60000
"query.min_version" = "{session}"
"query.max_lag_ms" = 60000
{more}
"""
REMOVAL = "DELETE /members/{name}"
OF_A_FOLLOWER = """
[parameters]
"path.name" = "follower1"

# Whether the remaining followers can meet a quorum depends on the cluster, not on the schema. If not, that is a 422.
[checks.positive_data_acceptance]
expected-statuses = [200, 404, 409, 422]
"""
HOOKS = Path(__file__).with_name("schemathesis_hooks.py")
SHORT = ("--phases=fuzzing", "--max-examples=6", "--seed=1")
LONG = [
    pytest.param(("--max-examples=200", f"--seed={seed}"), marks=(pytest.mark.long, pytest.mark.timeout(900)))
    for seed in (2, 3)
]

only_long = pytest.mark.parametrize("effort", LONG, ids=" ".join)


def fuzz(served: Served, config: str, directory: Path, effort: tuple[str, ...], leader: str = "") -> None:
    """Run schemathesis against a node, and fail with its output if it finds anything."""
    path = directory / "schemathesis.toml"
    left_out = "".join(WITHOUT.format(operation=each) for each in (*ENDLESS, *DIALING))
    path.write_text(config + RECORDS + BATCHES + left_out)
    command = [str(Path(sys.executable).with_name("st")), f"--config-file={path}", "run", "--checks=all", "--no-color"]
    found = subprocess.run(
        [*command, *effort, f"{served.http.url}/openapi.json"],
        cwd=directory,
        env=os.environ | {"RETINUE_TEST_LEADER": leader, "PYTHONPATH": str(Path(__file__).parents[3])},
        capture_output=True,
        text=True,
        check=False,
    )
    assert found.returncode == 0, found.stdout + found.stderr
    assert served("GET", "/health").status == 200


def fuzz_cluster(cluster: Cluster, served: Served, probe: str, directory: Path, effort: tuple[str, ...]) -> None:
    """Run schemathesis against a cluster member, then check that a write still reaches all nodes."""
    first = cluster.leader("PUT", "/kv/first?w=all", {"value": 1}).json()
    # As with min_version, a follower responds with 503 to a version that it does not have yet.
    since = "" if served is cluster.leader else f'"query.since" = {first["version"]}'
    config = IN_A_CLUSTER.format(hooks=HOOKS, session=first["session"], more=since) + WITHOUT.format(operation=probe)
    if served is cluster.leader:
        config += WITHOUT.format(operation=REMOVAL)
    fuzz(served, config, directory, effort, cluster.leader.http.url)
    written = cluster.leader("PUT", "/kv/last?w=all", {"value": 2})
    assert written.status == 200, written.json()
    last = written.json()["session"]
    shown = [node("GET", f"/kv/last?min_version={last}").json() for node in (cluster.leader, *cluster.followers)]
    assert [found["value"] for found in shown] == [2, 2, 2]


@pytest.mark.parametrize("effort", [SHORT, *LONG], ids=" ".join)
def test_nothing_is_found_at_a_lone_leader(start_leader: StartLeader, tmp_path: Path, effort: tuple[str, ...]) -> None:
    leader = start_leader()
    session = leader("PUT", "/kv/first", {"value": 1}).json()["session"]
    config = ALONE.format(hooks=HOOKS.with_name("schemathesis_timeouts.py"), session=session)
    fuzz(leader, config + WITHOUT.format(operation="GET /replica"), tmp_path, effort)


@only_long
def test_nothing_is_found_at_the_leader_of_a_cluster(
    own_cluster: Cluster, tmp_path: Path, effort: tuple[str, ...]
) -> None:
    fuzz_cluster(own_cluster, own_cluster.leader, "GET /replica", tmp_path, effort)


@only_long
def test_nothing_is_found_in_the_removal_of_a_follower(own_cluster, tmp_path, effort):
    fuzz(
        own_cluster.leader, OF_A_FOLLOWER, tmp_path, (*effort, "--phases=coverage,fuzzing", f"--include-name={REMOVAL}")
    )
    assert "follower1" not in own_cluster.leader("GET", "/config").json()["members"]
    assert own_cluster.leader("PUT", "/kv/last?w=all", {"value": 1}).status == 200


@only_long
def test_nothing_is_found_at_a_follower(own_cluster: Cluster, tmp_path: Path, effort: tuple[str, ...]) -> None:
    fuzz_cluster(own_cluster, own_cluster.followers[0], "GET /leader", tmp_path, effort)
