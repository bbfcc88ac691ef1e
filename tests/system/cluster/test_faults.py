"""Nodes are killed, paused, partitioned, promoted and stopped: the outcomes that clients get, and that they hold."""

import asyncio
import os
import random
import socket
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from retinue.client.exchange import Response, ResponseLost
from retinue.cluster.local.cluster import Cluster
from retinue.lab.histories.history import Level, OperationOutcome
from retinue.plumbing.ports import taken_port
from tests.clusters import RecordedCluster
from tests.system.cluster.verification import dump, follower, position, status, stop_cleanly, wait_for_agreement
from tests.system.cluster.workload import NodesClient
from tests.waiting import in_loop, until, wait_until

THREE = ("follower1", "follower2", "follower3")


# --- followers are lost ---


@pytest.mark.main
@in_loop
async def test_two_followers_may_die_and_the_third_stops_writes(cluster: RecordedCluster) -> None:
    client = cluster.client()
    assert (await client.put("color")).ok
    cluster.kill("follower1")
    cluster.kill("follower2")
    second = await client.put("color")
    assert second.ok
    cluster.kill("follower3")
    survivors = ["leader", "follower4", "follower5"]
    wait_for_agreement(cluster, names=survivors)
    before = [(position(cluster, name), dump(cluster, name)) for name in survivors]
    assert (await client.put("color")).outcome is OperationOutcome.FAILED
    response = await client.request("leader", "PUT", "/kv/color", {"value": "x"})
    assert (response.status, response.json_object["outcome"], response.json_object["required_quorum"]) == (
        503,
        "not_written",
        3,
    )
    assert [(position(cluster, name), dump(cluster, name)) for name in survivors] == before
    assert (await client.read("color")).observed == second.value
    assert (await client.read("color", Level.STRONG)).outcome is OperationOutcome.FAILED
    cluster.start(["follower3"])
    await until(lambda: follower(cluster, "follower3")["state"] == "live", "follower3 is back")
    assert (await client.put("color")).ok
    assert (await client.read("color", Level.STRONG)).ok
    await client.close()


@in_loop
async def test_three_paused_followers_leave_a_write_unknown_until_they_resume(cluster: RecordedCluster) -> None:
    client = cluster.client()
    first = await client.put("paused")
    for name in THREE:
        cluster.pause(name)
    response = await client.request("leader", "PUT", "/kv/unseen?timeout_ms=300", {"value": "unseen"})
    version = response.json_object["version"]
    assert (response.status, response.json_object["outcome"], version) == (504, "unknown", first.version + 1)
    assert (await client.request("leader", "GET", "/kv/unseen")).status == 404
    assert (await client.request("leader", "GET", "/kv/paused?read=strong&timeout_ms=300")).status == 503
    assert (await client.read("paused")).observed == first.value
    write = partial(cluster.request, "leader", "GET", f"/writes/{version}")
    await until(lambda: write().json_object["acks"] == 2, "the two others have it")
    assert write().json_object["state"] == "pending"
    client.timeout_ms = 200
    trying = asyncio.create_task(client.put("paused", retry_ms=15_000))
    await asyncio.sleep(0.5)
    assert not trying.done()
    for name in THREE:
        cluster.resume(name)
    assert (await trying).ok
    assert (await client.request("leader", "GET", f"/writes/{version}")).json_object["state"] == "committed"
    assert (await client.request("leader", "GET", "/kv/unseen")).json_object["value"] == "unseen"
    await client.close()


# --- reads ---


@pytest.mark.main
@in_loop
async def test_session_reads_are_monotonic_on_any_node_under_delay(cluster: RecordedCluster) -> None:
    cluster.configure(write_quorum=2, max_delay_ms=40)

    async def run_session(number: int) -> None:
        rng, client = random.Random(number), cluster.client()
        for _ in range(10):
            key = f"session{rng.randrange(3)}"
            written = await client.put(key)
            assert written.ok
            for _ in range(4):
                seen = await client.read(key, Level.SESSION, rng.choice(cluster.names))
                assert seen.ok
                assert seen.version >= written.version
        await client.close()

    await asyncio.gather(*(run_session(number) for number in range(12)))


@in_loop
async def test_a_session_read_waits_for_a_follower_that_is_behind(cluster: RecordedCluster) -> None:
    client, other = cluster.client(), cluster.client()
    cluster.isolate("follower5")
    written = await client.put("behind")
    reading = asyncio.create_task(client.read("behind", Level.SESSION, "follower5"))
    late = await other.request("follower5", "GET", f"/kv/behind?min_version={written.version}&timeout_ms=200")
    assert late.status == 503, late.body
    assert not reading.done()
    refused = await other.request("follower1", "GET", "/kv/behind?read=strong")
    assert (refused.status, refused.json_object["leader"]) == (403, cluster.url("leader"))
    cluster.heal()
    assert (await reading).observed == written.value
    await client.close()
    await other.close()


# --- the leader is lost, or another node is promoted ---


@pytest.mark.slow
def test_nodes_are_killed_and_restarted_under_load(cluster: RecordedCluster) -> None:
    with cluster.workload() as load:
        for names in (["leader"], ["leader"], cluster.names):
            load.wait_for_writes(40)
            for name in names:
                cluster.kill(name)
            cluster.start()
        for name in ("follower1", "follower2", "leader"):
            load.wait_for_writes(40)
            process = cluster.process(name)
            cluster.restart(name)
            assert process.wait(0) == 0
        load.wait_for_writes(40)


def test_leadership_transfers_under_load(cluster: RecordedCluster) -> None:
    with cluster.workload() as load:
        load.wait_for_writes(40)
        cluster.kill("leader")
        promoted = cluster.promote("follower2")
        assert (promoted["node"], promoted["role"]) == ("follower2", "leader")
        load.wait_for_writes(40)
        logged_before = len(cluster.log_file("leader").read_bytes())
        cluster.start(["leader"])
        wait_until(lambda: status(cluster, "leader")["leader"] == "follower2", "the old leader follows")
        assert status(cluster, "leader")["role"] == "follower"
        refused = cluster.request("leader", "PUT", "/kv/refused", {"value": 1})
        assert (refused.status, refused.json_object["leader"]) == (403, cluster.url("follower2"))
        for name in ("follower3", "leader", "follower5"):
            load.wait_for_writes(40)
            cluster.promote(name)
        load.wait_for_writes(40)
        cluster.kill("follower5")
        cluster.start(["follower5"])
        load.wait_for_writes(40)
    logged = cluster.log_file("leader").read_bytes()[logged_before:]
    assert cluster.url("leader").encode() in logged
    assert b"as leader" not in logged


@pytest.mark.slow
def test_a_promotion_with_too_few_nodes_is_refused_and_changes_nothing(cluster: RecordedCluster) -> None:
    left = ("follower1", "follower2")
    for name in ("leader", "follower3", "follower4", "follower5"):
        cluster.kill(name)
    before = [(status(cluster, name)["epoch"], dump(cluster, name)) for name in left]
    refused = cluster.request("follower1", "POST", "/promote?timeout_ms=500", {}, timeout_s=10)
    assert (refused.status, refused.json_object["acks"], refused.json_object["required_quorum"]) == (503, 2, 3)
    assert [(status(cluster, name)["epoch"], dump(cluster, name)) for name in left] == before
    assert [status(cluster, name)["role"] for name in left] == ["follower"] * 2
    assert cluster.promote("follower1", accept_loss=True)["node"] == "follower1"
    assert cluster.request("follower1", "PUT", "/kv/few", {"value": "red"}).status == 503
    cluster.start(["follower3", "follower4"])
    wait_until(
        lambda: cluster.request("follower1", "PUT", "/kv/few", {"value": "red"}, timeout_s=10).status == 200,
        "writes resume",
    )


@pytest.mark.slow
def test_a_forced_promotion_works_after_a_follower_has_missed_a_lower_quorum(start_cluster) -> None:
    cluster = start_cluster(5, write_quorum=3, leader_returns=False)
    cluster.request("leader", "PUT", "/kv/color?w=all", {"value": "green"}).checked()
    cluster.kill("follower1")
    cluster.request("leader", "PATCH", "/config", {"write_quorum": 1}).checked()
    cluster.request("leader", "PUT", "/kv/color?w=4", {"value": "blue"}).checked()
    epoch = status(cluster, "follower2")["epoch"]
    cluster.kill("follower5")
    cluster.kill("leader")
    cluster.start(["follower1"])
    wait_until(lambda: status(cluster, "follower2")["epoch"] > epoch, "follower1 begins a take-over")
    assert cluster.promote("follower2", accept_loss=True)["node"] == "follower2"
    assert cluster.request("follower2", "GET", "/kv/color").json_object["value"] == "blue"
    cluster.request("follower2", "PUT", "/kv/color?w=3", {"value": "red"}, timeout_s=10).checked()


@pytest.mark.main
@in_loop
async def test_a_leader_deposed_while_paused_serves_no_stale_read(cluster: RecordedCluster) -> None:
    async def read_strongly(client: NodesClient) -> Response | None:
        try:
            return await client.request("leader", "GET", "/kv/slept?read=strong&timeout_ms=3000")
        except ResponseLost:
            return None

    client, sleeper, successor = cluster.client(), cluster.client(), cluster.client("follower1")
    old = await client.put("slept")
    assert (await sleeper.read("slept")).observed == old.value
    cluster.pause("leader")
    readers = [cluster.client() for _ in range(8)]
    reads = [asyncio.create_task(read_strongly(reader)) for reader in readers]
    lost = asyncio.create_task(sleeper.put("slept"))
    await asyncio.sleep(0.1)
    await asyncio.to_thread(cluster.promote, "follower1")
    new = await successor.put("slept")
    assert new.ok
    cluster.resume("leader")
    for task in reads:
        response = await task
        assert response is None or response.status in (403, 503) or response.json_object["value"] == new.value, (
            response.body
        )
    written = await lost
    assert not written.ok or written.version > new.version, "only the new leader may have taken it"
    for each in (client, sleeper, successor, *readers):
        await each.close()


@in_loop
async def test_unacknowledged_writes_of_a_deposed_leader_are_unknown(cluster: RecordedCluster) -> None:
    cluster.isolate("leader")
    waiting = [cluster.client() for _ in range(4)]
    pending = [asyncio.create_task(client.put(f"pending{client.name}")) for client in waiting]
    await until(lambda: status(cluster, "leader")["pending_writes"] == 4, "all have a version")
    await asyncio.to_thread(cluster.promote, "follower1")
    cluster.heal("leader")
    assert {(await task).outcome for task in pending} == {OperationOutcome.UNKNOWN}
    for client in waiting:
        await client.close()


# --- the write quorum changes ---


def test_the_quorum_is_changed_under_load_and_survives_the_leader(cluster: RecordedCluster) -> None:
    with cluster.workload() as load:
        for quorum in (5, 0, 2):
            load.wait_for_writes(30)
            cluster.configure(write_quorum=quorum)
            receipt = cluster.request("leader", "PUT", "/kv/own", {"value": quorum}).checked().json_object
            assert receipt["required_quorum"] == quorum
            assert receipt["acks"] >= quorum
        wait_until(lambda: {status(cluster, name)["write_quorum"] for name in cluster.names} == {2}, "all know it")
        for name in ("leader", "follower4", "follower5"):
            cluster.kill(name)
        refused = cluster.request("follower1", "POST", "/promote?timeout_ms=500", {}, timeout_s=15)
        assert refused.json_object["required_quorum"] == 4, "a smaller write quorum needs more nodes for a take-over"
        cluster.start(["follower4"])
        cluster.promote("follower1")
        load.wait_for_writes(20)


def processes_of(cluster: Cluster) -> list[int]:
    """The pids of all processes whose environment names this cluster's directory."""
    mark = str(cluster.data_dir).encode()
    found = []
    for entry in Path("/proc").iterdir():
        try:
            if entry.name.isdigit() and int(entry.name) != os.getpid() and mark in (entry / "environ").read_bytes():
                found.append(int(entry.name))
        except OSError:
            continue
    return found


@pytest.mark.slow
def test_a_stop_under_load_is_clean_and_leaves_nothing_behind(cluster: RecordedCluster) -> None:
    wait_until(lambda: len(processes_of(cluster)) == 2 * 6, "each node has its watcher")
    with cluster.workload() as load, closing(socket.create_connection(("127.0.0.1", cluster.ports[0]))) as idle:
        idle.sendall(b"GET /health HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n")
        assert idle.recv(4096).startswith(b"HTTP/1.1 200")
        load.wait_for_writes(50)
        stop_cleanly(cluster)
        wait_until(lambda: processes_of(cluster) == [], "nothing is left")
        assert taken_port("127.0.0.1", [port + more for port in cluster.ports for more in (0, 1000)]) is None
        cluster.start()
        load.wait_for_writes(50)
    for name in cluster.names:
        assert "was closed cleanly" in status(cluster, name)["storage"]
