"""Bytes keep their type from the end of an upgrade on, and no node of the previous release gets a marked value."""

import json
import os
import subprocess
import sys

import pytest

from retinue import Client, cli
from retinue.node.links.handshake import BYTES_PROTOCOL, UPGRADE_STEP
from retinue.node.storage.rows import BYTES_FORMAT, FORMAT
from retinue.plumbing.processes import RETINUE
from tests.releases.record_groups import observe_groups
from tests.releases.recorded import PREVIOUS, previous_cluster, running, serving, unpack
from tests.releases.workload import own_copy, request
from tests.system.cluster.verification import status, wait_for_agreement
from tests.waiting import wait_until

NEW_LEADER = "follower1"


@pytest.fixture
def cluster(tmp_path):
    with previous_cluster(tmp_path / "cluster", failover_ms="0") as started:
        yield started


def write_bytes(cluster, leader, name):
    """Write the same bytes in every way, and return the receipts. A second call with this name is a retry."""
    both = {f"{name}/batch": b"abc", f"{name}/binary": b"\xff"}
    with Client(cluster.url(leader)) as client:
        return [
            client.put(f"{name}/put", b"abc", request_id=f"{name}-1"),
            client.put(f"{name}/new", b"abc", if_absent=True, request_id=f"{name}-2"),
            client.put(f"{name}/ttl", b"abc", ttl=600, request_id=f"{name}-3"),
            client.batch(both, request_id=f"{name}-4"),
            client.batch(both, ttl=600, request_id=f"{name}-5"),
            client.batch({f"{name}/single": b"abc"}, request_id=f"{name}-6"),
        ]


def values(cluster, name):
    """The different values that all nodes have from `write_bytes`."""
    wait_for_agreement(cluster)
    return {value for port in cluster.ports for key, value in own_copy(port).items() if key.startswith(f"{name}/")}


def formats(cluster):
    return {status(cluster, name)["store_format"] for name in cluster.names}


def lead_with_new_code(cluster):
    cluster.restart(NEW_LEADER)
    cluster.request(NEW_LEADER, "POST", "/promote", {}, timeout_s=30).checked()


def upgrade_the_rest(cluster):
    for name in "follower2", "leader":
        cluster.restart(name)
    wait_until(lambda: link_protocols(cluster) == [BYTES_PROTOCOL] * 2)


def link_protocols(cluster):
    return [each["link"]["protocol"] for each in status(cluster, NEW_LEADER)["followers"]]


def test_the_type_survives_once_all_members_are_upgraded_and_retries_are_recognized(cluster):
    receipts = {"old": write_bytes(cluster, "leader", "old")}
    lead_with_new_code(cluster)
    receipts["mixed"] = write_bytes(cluster, NEW_LEADER, "mixed")
    assert values(cluster, "old") == values(cluster, "mixed") == {"abc", b"\xff"}
    upgrade_the_rest(cluster)
    for name, first in receipts.items():
        retried = write_bytes(cluster, NEW_LEADER, name)
        assert [(each.version, each.answer["replayed"]) for each in retried] == [(each.version, True) for each in first]
    assert max(formats(cluster)) == FORMAT
    write_bytes(cluster, NEW_LEADER, "new")
    assert values(cluster, "new") == {b"abc", b"\xff"}
    assert values(cluster, "old") == {"abc", b"\xff"}
    assert formats(cluster) == {BYTES_FORMAT}
    program = f"import retinue; print(retinue.Client({cluster.url(NEW_LEADER)!r}).get('new/put').value)"
    with running(PREVIOUS):
        assert subprocess.check_output([sys.executable, "-P", "-c", program], text=True) == "b'abc'\n"


def test_a_member_that_is_down_during_the_upgrade_can_return_with_the_previous_release(cluster):
    wait_for_agreement(cluster)
    cluster.stop(["follower2"])
    lead_with_new_code(cluster)
    cluster.restart("leader")
    write_bytes(cluster, NEW_LEADER, "meanwhile")
    with running(PREVIOUS):
        cluster.start(["follower2"])
    assert values(cluster, "meanwhile") == {"abc", b"\xff"}


def test_the_first_marked_value_ends_downgrades_except_through_a_backup(cluster, host, tmp_path):
    lead_with_new_code(cluster)
    upgrade_the_rest(cluster)
    cluster.stop(["follower2"])
    write_bytes(cluster, NEW_LEADER, "first")
    with running(PREVIOUS):
        cluster.launch(["follower2"])
    wait_until(lambda: UPGRADE_STEP in cluster.log_file(NEW_LEADER).read_text(), "the old node is refused")
    write_bytes(cluster, NEW_LEADER, "second")
    cluster.restart("follower2")
    assert values(cluster, "first") == values(cluster, "second") == {b"abc", b"\xff"}

    backup = tmp_path / "backup.jsonl"
    assert cli.main(["backup", str(backup), "--url", cluster.url(NEW_LEADER)]) == 0
    cluster.stop()
    with running(PREVIOUS):
        cluster.launch(["follower2"])
        settings = {"DATA_DIR": str(tmp_path / "restored"), "WRITE_QUORUM": "0"}
        subprocess.run([*RETINUE, "restore", str(backup), "--for-serve"], env=os.environ | settings, check=True)
    wait_until(lambda: f"has format {BYTES_FORMAT}" in cluster.log_file("follower2").read_text())
    with serving(host, tmp_path / "restored") as port:
        assert own_copy(port)["first/put"] == "abc"


def test_a_recorded_store_of_the_previous_format_stays_whole_when_it_gets_a_marked_value(host, tmp_path):
    expected = json.loads((unpack(PREVIOUS, "groups", tmp_path) / "expected.json").read_text())
    with serving(host, tmp_path / "leader") as port, Client(f"http://127.0.0.1:{port}") as client:
        assert request(port, "GET", "/status").json_object["store_format"] == FORMAT
        client.put("marked", b"abc")
    with serving(host, tmp_path / "leader") as port, Client(f"http://127.0.0.1:{port}") as client:
        assert request(port, "GET", "/status").json_object["store_format"] == BYTES_FORMAT
        assert client.get("marked").value == b"abc"
        client.delete("marked")
        assert observe_groups(port) == expected
