"""Starting and stopping a `LocalCluster`: arguments, directories, and the program around it."""

import asyncio
import json
import os
import pickle
import re
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psutil
import pytest
import redis

from retinue import LocalCluster
from retinue.cluster.local.proxy import PROXY
from retinue.errors import ClusterError, SettingsError, Unauthorized
from retinue.plumbing import processes
from retinue.plumbing.ports import free_ports
from retinue.plumbing.settings import RESP_PORT_OFFSET
from tests.waiting import wait_until


@pytest.mark.parametrize(
    ("keywords", "message"),
    [
        ({"nodes": 0}, "nodes=0 is not allowed"),
        ({"nodes": "3"}, "nodes='3' is not allowed"),
        ({"directory": 3}, "directory=3 is not allowed"),
        ({"write_qorum": 1}, "did you mean write_quorum"),
        ({"max_delay_ms": -1}, "max_delay_ms=-1 is not allowed"),
        ({"data_dir": "data"}, "use directory"),
        ({"resp_port": 6379}, "leave it out"),
        ({"port": 65000}, "port=65000 is not allowed"),
        ({"directory": "/dev/null/x"}, "^directory=/dev/null/x cannot be used"),
        ({"directory": "data", "memory": True}, "would keep nothing"),
        ({"nodes": 3, "write_quorum": 3}, "use 0 to 2"),
    ],
)
def test_bad_arguments(keywords, message):
    with pytest.raises(SettingsError, match=message):
        LocalCluster(**keywords).start()


def test_a_port_in_use_is_named_as_the_keyword():
    (port,) = free_ports(1)
    with socket.create_server(("127.0.0.1", port)), pytest.raises(SettingsError, match=r"^port=.*or set port to"):
        LocalCluster(port=port).start()


def test_a_cluster_that_is_not_running_says_so():
    cluster = LocalCluster()
    cluster.stop()
    with pytest.raises(ClusterError, match="use it in a `with` block"):
        cluster.client()
    assert repr(cluster) == "<LocalCluster stopped>"


def test_a_cluster_or_node_that_is_pickled_names_what_to_pass_instead(retinue_node, tmp_path):
    for owner, key in (retinue_node, "cluster"), (retinue_node.leader, "node"):
        with pytest.raises(TypeError, match=r"cannot be pickled.* pass its client\(\)") as refusal:
            pickle.dumps(owner)
        assert "directory" not in str(refusal.value), "no other process can open a temporary cluster"
        with pickle.loads(pickle.dumps(owner.client())) as client:
            assert client.incr(key) == 1
    with pytest.raises(TypeError, match=re.escape(f"open the directory {tmp_path}")):
        pickle.dumps(LocalCluster(directory=tmp_path))


def test_a_failed_start_has_the_log_and_leaves_nothing(tmp_path, monkeypatch):
    """A test must never write to another program that has the Redis port."""
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    (port,), before = free_ports(1), set(psutil.Process().children())
    with (
        socket.create_server(("127.0.0.1", port - RESP_PORT_OFFSET)),
        pytest.raises(ClusterError, match=r"(?s)leader has exited: resp_port=.*Log of leader:.*retinue.db is new"),
    ):
        LocalCluster(port=port).start()
    assert (list(tmp_path.iterdir()), set(psutil.Process().children()) - before) == ([], set())


def test_a_directory_keeps_the_data_and_its_protections(tmp_path):
    with LocalCluster(3, directory=tmp_path, require_token=True) as cluster:
        cluster.client().put("a", 1)
        assert cluster.client().request("GET", "/config")["synchronous"] == "FULL"
        with pytest.raises(ClusterError, match="would delete the data"):
            cluster.reset()
        cluster.leader.stop()
        cluster.client().put("b", 2)
    with pytest.raises(SettingsError, match=r"has the data of 3\. Leave out nodes"):
        LocalCluster(1, directory=tmp_path).start()
    with LocalCluster(directory=tmp_path) as cluster, pytest.raises(Unauthorized):
        cluster.client(token="").get("a")
    with LocalCluster(directory=tmp_path, write_quorum=2, require_token=False) as cluster:
        assert [[each.value for each in node.client().scan()] for node in cluster.nodes] == [[1, 2]] * 3
        assert cluster.client().status()["write_quorum"] == 2


def test_settings_of_every_kind_with_tls_in_a_thread_under_asyncio(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    settings = {"distances_ms": [0.5], "value_limit_bytes": "1KiB", "loss": 0.0, "allowed_hosts": ("a", "b")}

    async def main():
        async with LocalCluster(2, tls=True, require_token=True, seed=None, **settings) as cluster:
            async with cluster.async_client() as client:
                await client.put("a", "b")
                config = await client.request("GET", "/config")
            with redis.from_url(cluster.redis_url) as connection:
                assert connection.get("a") == b"b"
            with pytest.raises(Unauthorized):
                cluster.client(token="").get("a")
            return config, cluster.directory

    with ThreadPoolExecutor(1) as pool:
        config, directory = pool.submit(asyncio.run, main()).result()
    assert (config["value_limit_bytes"], config["allowed_hosts"]) == (1024, ["a", "b"])
    assert config["links"]["follower1"]["max_ms"] == 0.5
    assert not directory.exists()


@pytest.mark.parametrize("is_late", [False, True])
def test_ctrl_c_as_the_nodes_are_launched_leaves_nothing(tmp_path, monkeypatch, is_late):
    """The thread that launches them is under way, or gets a core only after the cleanup."""
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    start, threads, before = threading.Thread.start, [], set(psutil.Process().children())

    def interrupted_start(thread):
        threads.append(thread)
        if not is_late:
            start(thread)
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", interrupted_start)
        with pytest.raises(KeyboardInterrupt):
            LocalCluster(2).start()
    if is_late:
        threads[0].start()
    threads[0].join()
    assert (list(tmp_path.iterdir()), set(psutil.Process().children()) - before) == ([], set())


def test_a_cancelled_start_leaves_nothing():
    cluster = LocalCluster()

    async def main():
        starting = asyncio.ensure_future(cluster.__aenter__())
        await asyncio.sleep(0)
        starting.cancel()
        await asyncio.wait([starting])
        assert starting.cancelled()

    asyncio.run(main())
    assert not cluster.is_running


APPLICATION = """
import contextlib, json, logging, os, random, signal, sys, threading
import retinue
from retinue.errors import ClusterError

def state():
    os.umask(mask := os.umask(0))
    handlers = [signal.getsignal(number) for number in signal.valid_signals()]
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, ())
    return mask, handlers, blocked, dict(os.environ), logging.root.handlers[:], logging.root.level, random.getstate()

signal.signal(signal.SIGCHLD, signal.SIG_IGN)
before = state()
cluster = retinue.LocalCluster()
starter = threading.Thread(target=cluster.start)  # The nodes outlive this thread.
starter.start(), starter.join()
cluster.client().put("a", 1)
proxy_url = cluster.proxy_url
assert state() == before

if not (child := os.fork()):
    with cluster:
        assert cluster.proxy_url == proxy_url
        cluster.client().put("b", 2)
    try:
        cluster.reset()
    except ClusterError:
        sys.exit()
with contextlib.suppress(ChildProcessError):
    os.waitpid(child, 0)
assert [each.value for each in cluster.client().scan()] == [1, 2]

if not (child := os.fork()):  # It outlives its parent, with all its pipes.
    sys.stdin.read()
    os._exit(0)
cluster.leader.pause()
print(json.dumps([child, cluster.nodes[0].pid, str(cluster.directory)]), flush=True)
signal.pause()
"""

FOREIGN = {"PORT": "1", "DATA_DIR": "/dev/null/x", "ROLE": "follower", "WRITE_QUORUM": "9", "TLS": "true"}
FOREIGN |= {"RETINUE_URL": "x", "RETINUE_TOKEN": "a b\n", "RETINUE_CA": "/dev/null/x", "RETINUE_MEMORY": "x"}


def test_an_application_is_left_alone_and_its_nodes_end_with_it(tmp_path):
    options = {"env": os.environ | FOREIGN, "cwd": tmp_path, "stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", APPLICATION], **options) as application:
        try:
            forked, node, directory = json.loads(application.stdout.readline())
            children = [each for each in psutil.Process(application.pid).children() if each.pid != forked]
            assert node in [each.pid for each in children]
            assert PROXY.running(Path(directory)).pid in [each.pid for each in children]
        finally:
            application.kill()
        wait_until(lambda: not any(map(processes.alive, children)), "the paused node, proxy and watchdog have ended")
        assert processes.alive(psutil.Process(forked))
    assert (Path(directory).exists(), list(tmp_path.iterdir())) == (False, [])


COUNTER = """
import multiprocessing.pool, os, sys, retinue
cluster = retinue.LocalCluster(directory="data").start()
client = cluster.client()
found = client.get("runs")
client.put("runs", runs := found.value + 1 if found else 1)
print(runs, cluster.nodes[0].pid, flush=True)
if runs == 1:
    os.kill(os.getpid(), 9)
pool = multiprocessing.get_context("fork").Pool(1)  # Its worker ends only after the store's handler of the exit.
"""


def test_a_small_application_keeps_its_data_through_a_crash(tmp_path):
    for expected in (1, 2):
        done = subprocess.run([sys.executable, "-c", COUNTER], cwd=tmp_path, capture_output=True, check=False)
        runs, pid = map(int, done.stdout.split())
        assert (runs, done.stderr) == (expected, b"")
    assert not psutil.pid_exists(pid), "the program waits for its nodes when it exits"
