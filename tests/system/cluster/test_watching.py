"""Watchers of real nodes under load receive exactly the committed writes, even if the watched nodes fail."""

import asyncio
import json
import signal
import subprocess
import sys
from subprocess import PIPE
from typing import Any
from urllib.request import urlopen

import pytest

from retinue import Client
from retinue.client.asynchronous import AsyncClient
from retinue.client.pool import Pools
from retinue.cluster.local.cluster import Cluster
from retinue.lab.histories.history import Operation
from retinue.node.storage.store import Store
from tests.clusters import StartCluster
from tests.system.cluster.verification import put, status, stop_cleanly, wait_for_agreement
from tests.system.cluster.workload import Load
from tests.waiting import in_loop

Changes = list[tuple[int, str, Any]]
"""Versions, keys and values, in order; the value of a deleted key is `None`."""


def committed(cluster: Cluster, name: str, since: int) -> Changes:
    """The writes after `since` in the log of a stopped node."""
    store = Store(cluster.node_dir(name), synchronous="OFF")
    try:
        image = store.load()
    finally:
        store.close()
    assert image.hard.floor <= since
    return [
        (entry.version, key, None if row.deleted else row.value.decode())
        for entry in image.entries
        if entry.version > since
        for key, row in entry.rows().items()
    ]


async def watch(cluster: Cluster, first: str, since: int, received: Changes) -> None:
    """Watch `first`, failing over to the others, until the key `end` is written."""
    named = sorted(cluster.names, key=lambda name: name != first)
    async with AsyncClient(",".join(map(cluster.url, named)), timeout_s=30) as client:
        async for change in client.watch(since=since):
            received.append((change.version, change.key, change.value))
            if change.key == "end":
                return


@pytest.mark.slow
@in_loop
async def test_watchers_see_exactly_the_committed_writes(start_cluster: StartCluster) -> None:
    cluster = start_cluster(followers=3, write_quorum=2)
    since = status(cluster, "leader")["trusted"]
    received: dict[str, Changes] = {name: [] for name in cluster.names}
    async with asyncio.TaskGroup() as group:
        for name, seen in received.items():
            group.create_task(watch(cluster, name, since, seen))
        await asyncio.to_thread(write_while_nodes_die, cluster)
    wait_for_agreement(cluster)
    stop_cleanly(cluster)
    expected = committed(cluster, "leader", since)
    assert len(expected) > 800
    assert len({version for version, _, _ in expected}) < len(expected) - 100, "several keys share a version"
    for name, seen in received.items():
        assert seen == expected, f"the watcher that began at {name}"


async def write_concurrently(cluster: Cluster) -> None:
    """Concurrent unconditional puts are batched into one version, as are the keys of a batch."""
    leader = Pools().at(cluster.url("leader"))
    async with asyncio.TaskGroup() as group:
        for number in range(300):
            group.create_task(leader.request("PUT", f"/kv/single{number % 50}", {"value": str(number)}))
    writes = [{"key": "single0", "delete": True}, {"key": "batch", "value": "x"}]
    (await leader.request("POST", "/batch", {"writes": writes})).checked()
    leader.close()


def write_while_nodes_die(cluster: Cluster) -> None:
    history: list[Operation] = []
    asyncio.run(write_concurrently(cluster))
    with Load(cluster, history, "load") as load:
        load.wait_for_writes(200)
        cluster.kill("follower1")
        load.wait_for_writes(200)
        cluster.launch(["follower1"])
        cluster.kill("leader")
        load.wait_for_writes(200)
        cluster.launch(["leader"])
        load.wait_for_writes(200)
    with Client(",".join(map(cluster.url, cluster.names))) as client:
        client.put("end", "")


def test_a_watched_node_stops_promptly(start_cluster: StartCluster) -> None:
    cluster = start_cluster(followers=1, write_quorum=1)
    version = put(cluster, "color", "blue")["version"]
    command = [sys.executable, "-m", "retinue", "watch", "col", "--url", cluster.url("follower1")]
    with (
        subprocess.Popen([*command, "--since", str(version - 1)], stdout=PIPE, stderr=PIPE, text=True) as changes,
        subprocess.Popen([*command, "--all", "--json"], stdout=PIPE, stderr=PIPE, text=True) as everything,
    ):
        assert changes.stdout is not None
        assert everything.stdout is not None
        assert changes.stdout.readline() == f"{version}\tput\tcolor\tblue\n"
        shown = json.loads(everything.stdout.readline())
        assert shown == {"event": "put", "key": "color", "value": "blue", "version": version}
        cluster.request("leader", "DELETE", "/kv/color").checked()
        assert changes.stdout.readline() == f"{version + 1}\tdelete\tcolor\t\n"
        assert json.loads(everything.stdout.readline())["event"] == "delete"
        with urlopen(f"{cluster.url('follower1')}/watch?since={version}", timeout=60) as stream:
            stop_cleanly(cluster)
            assert b"color" in stream.read()  # A stream that the stop had to wait for, and cut, raises here.
        for process in (changes, everything):
            process.send_signal(signal.SIGINT)
            assert process.communicate(timeout=20) == ("", "retinue: Interrupted.\n")
