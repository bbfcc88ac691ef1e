"""Real nodes with damaged files: each way of healing, and each obstacle with its advice."""

import re
import shutil
import sqlite3
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import pytest

from retinue import cli
from retinue.cluster.local.cluster import Cluster
from retinue.errors import RetinueError
from retinue.node.storage.copies import MAX_HEALINGS
from retinue.node.storage.watermark import read_watermark
from tests.node.storage.samples import tamper
from tests.releases.workload import connect
from tests.system.cluster.verification import dump, led, put, status, wait_for_agreement
from tests.system.disks.damages import read_files, roll_back
from tests.waiting import wait_until

OLD = "overwritten long ago"


def fill(cluster):
    for value in (f"{OLD} 1", f"{OLD} 2", "current"):
        put(cluster, "key", value)
    for name in cluster.names:
        wait_until_saved(cluster, name)


def wait_until_saved(cluster, name):
    """A node saves the end of its trusted prefix a moment after it has grown."""
    trusted = status(cluster, "leader")["trusted"]
    wait_until(lambda: (mark := read_watermark(cluster.node_dir(name))) and mark.trusted == trusted)


def spoil_row(cluster, name, number=1):
    tamper(cluster.node_dir(name), "UPDATE entries SET value = 'x' WHERE value = ?", f"{OLD} {number}")


def spoil_state(cluster, name):
    tamper(cluster.node_dir(name), "UPDATE meta SET checksum = checksum + 1 WHERE name = 'format'")


def wait_for_damage(cluster, name, **expected):
    def is_reported():
        with suppress(RetinueError):
            return expected.items() <= (status(cluster, name)["damage"] or {}).items()

    wait_until(is_reported, f"{name} reports {expected}", 60, 0.05)
    return status(cluster, name)["damage"]


def check_restart(cluster):
    """The fresh store has all that memory had."""
    before = dump(cluster, "leader")
    cluster.kill("leader")
    cluster.start()
    assert (dump(cluster, "leader"), status(cluster, "leader")["damage"]) == (before, None)
    assert "Traceback" not in (cluster.data_dir / "leader.log").read_text()


def test_a_watch_that_meets_a_bad_row_gets_410_and_the_node_heals_from_memory(start_cluster):
    cluster = start_cluster(0, write_quorum=0, scrub_interval_s=0)
    fill(cluster)
    spoil_row(cluster, "leader")
    assert cluster.request("leader", "GET", "/watch?since=0").status == 410
    damage = wait_for_damage(cluster, "leader", state="healed")
    with closing(sqlite3.connect(f"{damage['copy']}/retinue.db")) as kept:
        assert kept.execute("SELECT count(*) FROM entries WHERE value = 'x'").fetchone() == (1,)
    put(cluster, "later", "1")
    check_restart(cluster)


def test_the_scrub_heals_under_load_until_the_disk_counts_as_failing(start_cluster):
    cluster = start_cluster(0, write_quorum=0, scrub_interval_s=0.05)
    with connect(cluster.ports[0]) as client, ThreadPoolExecutor(1) as pool:
        for first in range(0, 10_000, 500):
            client.mset({f"key{each}": each for each in range(first, first + 500)})
        stop = []

        def push():
            count = 0
            while not stop:
                count += 1
                assert client.rpush("list", count) == count

        pushing = pool.submit(push)
        try:
            for found, name in enumerate(["retinue.db", "retinue.db-wal"], 1):
                (cluster.node_dir("leader") / name).unlink()
                wait_for_damage(cluster, "leader", state="healed", found=found)
        finally:
            stop.append(True)
        pushing.result()
    spoil_state(cluster, "leader")
    wait_for_damage(cluster, "leader", state="healed", found=MAX_HEALINGS)
    spoil_state(cluster, "leader")
    damage = wait_for_damage(cluster, "leader", state="rewriting", obstacle="failing_disk")
    shutil.rmtree(re.search(r"delete (\S+)\.", damage["message"])[1])
    wait_for_damage(cluster, "leader", state="healed", obstacle=None)
    check_restart(cluster)


def test_a_healing_leaves_the_space_for_writes_unless_the_node_stops(start_cluster):
    cluster = start_cluster(0, write_quorum=0)
    fill(cluster)
    cluster.stop()
    settings = {"write_quorum": "0", "scrub_interval_s": "0.05", "min_free_bytes": str(1 << 40)}
    tight = Cluster(cluster.data_dir, cluster.ports, settings)
    try:
        closed = read_watermark(tight.node_dir("leader"))
        tight.launch()
        wait_until(lambda: read_watermark(tight.node_dir("leader")) not in (None, closed))
        spoil_row(tight, "leader")
        wait_for_damage(tight, "leader", state="rewriting", obstacle="no_space")
    finally:
        tight.stop()
    cluster.start()
    assert status(cluster, "leader")["damage"] is None


def test_a_waiting_node_serves_when_its_files_can_be_read_again(start_cluster):
    cluster = start_cluster(0, write_quorum=0)
    fill(cluster)
    before = dump(cluster, "leader")
    cluster.stop()
    database = cluster.node_dir("leader") / "retinue.db"
    content = database.read_bytes()
    database.write_bytes(content[:4096])
    cluster.launch()
    wait_for_damage(cluster, "leader", state="waiting", obstacle="last_copy")
    with database.open("ab") as file:
        file.write(content[4096:])
    wait_for_damage(cluster, "leader", state="healed", copy=None)
    assert dump(cluster, led(cluster)) == before


def test_a_commit_that_meets_damage_is_acknowledged_by_the_fresh_store(start_cluster):
    cluster = start_cluster(0, write_quorum=0, scrub_interval_s=0)
    fill(cluster)
    tamper(cluster.node_dir("leader"), "DROP TABLE entries")
    put(cluster, "later", "1")
    wait_for_damage(cluster, "leader", state="healed")
    check_restart(cluster)


def test_a_stop_writes_a_database_that_was_just_deleted(start_cluster):
    cluster = start_cluster(0, write_quorum=0)
    fill(cluster)
    before = dump(cluster, "leader")
    (cluster.node_dir("leader") / "retinue.db").unlink()
    cluster.restart("leader")
    assert dump(cluster, "leader") == before


def test_bad_rows_on_two_nodes_lose_nothing_although_the_third_lags(start_cluster):
    cluster = start_cluster(2, write_quorum=1, tls=True)
    fill(cluster)
    ids = [status(cluster, name)["node_id"] for name in cluster.names]
    cluster.stop(["follower2"])
    put(cluster, "only-on-two", "1")
    before = dump(cluster, "leader")
    cluster.stop()
    spoil_row(cluster, "leader", 1)
    spoil_row(cluster, "follower1", 2)
    cluster.launch()
    for name in ("leader", "follower1"):
        wait_for_damage(cluster, name, state="healed")
    leader = led(cluster)
    wait_for_agreement(cluster)
    assert dump(cluster, leader) == before
    assert [status(cluster, name)["node_id"] for name in cluster.names] == ids, "all have kept their votes"


@pytest.mark.parametrize("has_checkpoint", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_the_only_two_copies_heal_each_other_if_their_bad_rows_differ(start_cluster, has_checkpoint):
    cluster = start_cluster(1, write_quorum=1)
    with connect(cluster.ports[0]) as client:
        for number in range(150 if has_checkpoint else 3):
            client.pipeline().set("large", "x" * 500_000).rpush("list", number).execute()
    wait_until(lambda: all(bool(status(cluster, name)["floor"]) == has_checkpoint for name in cluster.names))
    fill(cluster)
    before = dump(cluster, "leader")
    cluster.stop()
    spoil_row(cluster, "leader", 2)
    spoil_row(cluster, "follower1", 1)
    cluster.launch()
    for name in cluster.names:
        wait_for_damage(cluster, name, state="healed")
    leader = led(cluster)
    assert [dump(cluster, name) for name in cluster.names] == [before, before]
    put(cluster, "later", "1", leader)


def test_a_node_heals_from_a_later_epoch_and_without_its_database_only_when_the_others_respond(start_cluster):
    cluster = start_cluster(2, write_quorum=1, leader_returns=False)
    fill(cluster)
    cluster.stop(["leader"])
    put(cluster, "later-epoch", "1", led(cluster))
    spoil_row(cluster, "leader")
    cluster.launch()
    wait_for_damage(cluster, "leader", state="healed")
    put(cluster, "after-healing", "1", led(cluster))
    wait_for_agreement(cluster)
    before = dump(cluster, "leader")
    cluster.stop()

    (cluster.node_dir("leader") / "retinue.db").unlink()
    cluster.launch(["leader"])
    damage = wait_for_damage(cluster, "leader", state="waiting", obstacle="no_source")
    assert "start the others" in damage["message"]
    paths = ["/livez", "/health", "/kv/key?read=local", "/kv"]
    assert [cluster.request("leader", "GET", path).status for path in paths] == [200, 503, 503, 503]
    cluster.launch()
    wait_for_damage(cluster, "leader", state="healed")
    wait_for_agreement(cluster)
    assert (dump(cluster, "leader"), status(cluster, "leader")["voter"]) == (before, True)
    assert [each.name for each in cluster.node_dir("leader").iterdir() if each.is_dir()] == ["damaged"]


@pytest.mark.slow
def test_one_accepted_loss_brings_back_two_nodes_that_have_lost_their_databases(start_cluster):
    cluster = start_cluster(2, write_quorum=1)
    fill(cluster)
    before = dump(cluster, "leader")
    cluster.stop()
    for name in ("leader", "follower1"):
        for file in ("retinue.db", "watermark"):
            (cluster.node_dir(name) / file).write_bytes(b"")
    cluster.launch()
    for name in ("leader", "follower1"):
        wait_for_damage(cluster, name, obstacle="no_source")
    assert cli.main(["promote", "--accept-loss", "--url", cluster.url("follower2")]) == 0
    for name in ("leader", "follower1"):
        wait_for_damage(cluster, name, state="healed")
        assert dump(cluster, name) == before


def lose_newest_commits(cluster):
    """Returns the damaged write-ahead log."""
    for number in range(10):
        put(cluster, f"order{number}", f"paid-{number}")
    cluster.kill("leader")
    wal = cluster.node_dir("leader") / "retinue.db-wal"
    wal.write_bytes(wal.read_bytes().replace(b"paid-5", b"paid-X", 1))
    return wal.read_bytes()


def test_further_damage_does_not_replace_the_only_copy_of_lost_commits(start_cluster):
    cluster = start_cluster(0, write_quorum=0)
    wal = lose_newest_commits(cluster)
    cluster.launch()
    first = wait_for_damage(cluster, "leader", obstacle="last_copy")
    assert first["kept_version"] > 0
    (cluster.node_dir("leader") / "retinue.db").unlink()
    wait_for_damage(cluster, "leader", obstacle="last_copy", kept_version=0)
    assert cli.main(["promote", "--accept-loss", "--data-dir", first["data_dir"]]) == 0
    assert (cluster.node_dir("leader") / "damaged" / "retinue.db-wal").read_bytes() == wal


def test_a_member_without_its_vote_keeps_the_only_copy_and_the_last_cause_through_a_restart(start_cluster):
    cluster = start_cluster(2, write_quorum=2, failover_ms=0)
    wal = lose_newest_commits(cluster)
    cluster.stop()
    cluster.launch(["leader"])
    first = wait_for_damage(cluster, "leader", state="catching_up")
    (cluster.node_dir("leader") / "retinue.db").unlink()
    second = wait_for_damage(cluster, "leader", state="catching_up", found=2)
    assert second["message"] != first["message"]
    cluster.stop()
    cluster.launch(["leader"])
    assert wait_for_damage(cluster, "leader", state="catching_up")["message"] == second["message"]
    assert (cluster.node_dir("leader") / "damaged" / "retinue.db-wal").read_bytes() == wal


def test_the_last_copy_is_left_unchanged_by_every_start(start_cluster):
    cluster = start_cluster(0, write_quorum=0)
    fill(cluster)
    cluster.stop()
    spoil_row(cluster, "leader")
    before = (cluster.node_dir("leader") / "retinue.db").read_bytes()
    for _ in range(2):
        cluster.launch()
        assert "retinue salvage" in wait_for_damage(cluster, "leader", state="waiting", obstacle="last_copy")["message"]
        cluster.stop()
        assert (cluster.node_dir("leader") / "retinue.db").read_bytes() == before


@pytest.mark.slow
def test_a_node_without_space_serves_from_memory_and_heals_when_some_is_freed(start_cluster, tmp_path):
    disk = tmp_path / "cluster0" / "leader"
    disk.mkdir(parents=True)
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=40m", "tmpfs", disk], check=False).returncode:
        pytest.skip("mounting a file system needs root")
    try:
        cluster = start_cluster(0, write_quorum=0, scrub_interval_s=0.05, min_free_bytes=0)
        for number in range(20):
            put(cluster, f"key{number}", "x" * 400_000)
        (disk / "ballast").write_bytes(bytes(shutil.disk_usage(disk).free - 2_000_000))
        spoil_state(cluster, "leader")
        wait_for_damage(cluster, "leader", state="rewriting", obstacle="no_space")
        put(cluster, "meanwhile", "1")
        (disk / "retinue.db").unlink()
        wait_until(lambda: not status(cluster, "leader")["writable"])
        assert cli.main(["backup", str(tmp_path / "saved"), "--stale", "--url", cluster.url("leader")]) == 0
        (disk / "ballast").unlink()
        wait_for_damage(cluster, "leader", state="healed")
        check_restart(cluster)

        cluster.stop()
        cluster = Cluster(cluster.data_dir, cluster.ports, {"write_quorum": "0", "min_free_bytes": "0"})
        cluster.start()
        wal = lose_newest_commits(cluster)
        shutil.rmtree(disk / "damaged")
        (disk / "ballast").write_bytes(bytes(shutil.disk_usage(disk).free - 2_000_000))
        with pytest.raises(RetinueError, match="--accept-loss"):
            cluster.start()
        cluster.request("leader", "POST", "/promote", {"accept_loss": True}).checked()
        wait_for_damage(cluster, "leader", obstacle="no_space")
        (disk / "ballast").unlink()
        wait_for_damage(cluster, "leader", state="healed")
        assert (disk / "damaged" / "retinue.db-wal").read_bytes() == wal
    finally:
        subprocess.run(["umount", "--lazy", disk], check=True)


def test_an_only_member_serves_no_torn_copy_until_it_is_promoted_and_uses_no_version_twice(start_cluster):
    cluster = start_cluster(0, write_quorum=0, scrub_interval_s=0)
    data_dir = cluster.node_dir("leader")
    with connect(cluster.ports[0]) as client:
        client.pipeline().rpush("list", 1, 2).set("expiring", 1, ex=3600).execute()
    fill(cluster)
    files, kept = read_files(data_dir), status(cluster, "leader")["last_version"]
    put(cluster, "key", "missing")
    files["watermark"] = (data_dir / "watermark").read_bytes()
    put(cluster, "key", "after the copy")
    cluster.kill("leader")
    roll_back(data_dir, files)
    cluster.launch()
    wait_for_damage(cluster, "leader", state="waiting", obstacle="last_copy", kept_version=kept)
    for path in "/kv/key", "/kv/key?read=local", "/health":
        refusal = cluster.request("leader", "GET", path)
        assert refusal.status == 503
        assert f"retinue promote --accept-loss --data-dir {data_dir}" in refusal.json_object["detail"]
    assert cluster.request("leader", "POST", "/promote", {}).status == 503
    assert cli.main(["promote", "--accept-loss", "--url", cluster.url("leader")]) == 0
    cluster.start()
    wait_for_damage(cluster, "leader", state="healed", obstacle=None, copy=str(data_dir / "damaged"))
    with connect(cluster.ports[0]) as client:
        assert (client.llen("list"), client.strlen("key"), client.ttl("expiring") > 0) == (2, len("current"), True)
    assert status(cluster, "leader")["floor"] > kept + 2
    assert cluster.request("leader", "GET", f"/watch?since={kept + 1}").status == 410
    put(cluster, "later", "1")
    check_restart(cluster)
