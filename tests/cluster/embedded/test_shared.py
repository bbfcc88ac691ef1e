"""The store in a directory, which several programs hold open."""

import shutil
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path
from urllib.parse import urlsplit

import psutil
import pytest
import redis

from retinue import LocalCluster
from retinue.client.blocking import call
from retinue.cluster.local.cluster import Cluster
from retinue.cluster.local.proxy import PROXY
from retinue.cluster.local.sidecars import SUPERVISOR
from retinue.errors import ClusterError, RetinueError, SettingsError
from retinue.plumbing import processes
from retinue.plumbing.ports import free_ports
from tests.cluster.embedded.programs import HOLDER, crash, processes_of, program, run_subcommand
from tests.waiting import wait_until


@pytest.mark.slow(unless=["2"])
@pytest.mark.parametrize("count", [2, 20])
def test_programs_that_start_together_share_one_store_until_the_last_is_killed(directory, count):
    with ExitStack() as stack:
        programs = [stack.enter_context(program(directory)) for _ in range(count)]
        (url,) = {each.stdout.readline().strip() for each in programs}
        running = processes_of(directory)
        assert len(running) == 2, "one node and its supervisor"
        (first,) = [each for each in programs if each.pid == running[0].ppid()]
        with redis.from_url(url, single_connection_client=True) as connection:
            for number, each in enumerate([first, *(each for each in programs if each is not first)], 1):
                assert connection.incr("count") == number
                assert processes_of(directory) == running
                each.kill()
                each.wait()
    wait_until(lambda: not processes_of(directory), "the store has ended")
    with LocalCluster(directory=directory) as store:
        assert (store.redis_url, store.client().get("count").value) == (url, str(count))
        assert len(list((directory / "holders").iterdir())) == 1


def test_what_dies_is_started_again_but_not_what_a_test_has_killed(directory):
    with LocalCluster(3, directory=directory, tls=True, require_token=True) as store:
        store.client().put("a", 1)
        leader, (killed, other) = store.leader, store.followers
        killed.kill()
        crash(leader)
        with LocalCluster(directory=directory) as second:
            assert (second.urls, second.token) == (store.urls, store.token)
            second.client().put("b", 2)
        assert (killed.is_running, other.is_running) == (False, True)
        killed.start()
        assert [each.value for each in killed.client().scan()] == [1, 2]
        assert "leader had died, and was started again" in (directory / "supervisor.log").read_text()
    assert not processes_of(directory), "the last holder waits for the end"


@pytest.mark.slow(unless=["plain"])
@pytest.mark.parametrize("is_secured", [False, True], ids=["plain", "TLS and tokens"])
def test_faults_and_cures_work_on_nodes_that_the_supervisor_has_restarted(directory, is_secured):
    def get(node, path):
        return call(node.url, "GET", path, token=store.token or "", ca=store.ca_file or "")

    def faults(node):
        with suppress(RetinueError):
            config = get(node, "/config").checked().json_object
            return len(config["cut"]), config["max_delay_ms"], config["held_back"]

    with LocalCluster(3, directory=directory, tls=is_secured, require_token=is_secured) as store:
        node = store.followers[0]
        store.configure(max_delay_ms=2)
        node.hold_back()
        store.client().put("a", 1)
        with LocalCluster(directory=directory) as second:
            second.configure(max_delay_ms=2)
            for each in (*store.nodes, *second.nodes):
                each.start()
        assert faults(node) == (0, 2, True), "neither another holder nor the start of a running node ends the hold"
        crash(node)
        node.start()
        assert faults(node) == (0, 2, False)
        assert get(node, "/kv/a?read=local").status == 200
        store.isolate(node)
        crash(node)
        store.client().put("b", 2)
        wait_until(lambda: faults(node), "it listens again")
        assert faults(node) == (2, 2, False), "it is isolated from its start"
        assert get(node, "/kv/b?read=local").status != 200
        with LocalCluster(directory=directory) as second:
            second.configure(max_delay_ms=2)
        assert faults(node) == (2, 2, False), "another holder leaves the partition alone"
        crash(node)
        store.heal()
        assert faults(node) == (0, 2, False)


def test_arguments_that_conflict_with_the_running_store(directory):
    with LocalCluster(directory=directory, max_data_bytes="64MiB") as store:
        port = urlsplit(store.url).port
        for keywords, message in [
            ({"nodes": 3}, "nodes=3 is not allowed: .* running with nodes=1"),
            ({"port": port + 1}, f"running with port={port}"),
            ({"tls": True}, "tls=True is not allowed: .* running with tls=False"),
            ({"max_data_bytes": "1GiB"}, rf"running with max_data_bytes={64 << 20}\. .*children: this one"),
        ]:
            with pytest.raises(SettingsError, match=message):
                LocalCluster(directory=directory, **keywords).start()
        for keywords in {}, {"nodes": 1, "port": port, "max_data_bytes": 64 << 20, "tls": False, "write_quorum": 0}:
            with LocalCluster(directory=directory, **keywords) as second:
                assert second.nodes[0].pid == store.nodes[0].pid
        store.client().put("a", 1)


@pytest.mark.slow
def test_the_store_recovers_when_all_its_processes_are_killed(directory):
    with LocalCluster(directory=directory) as store:
        url = store.proxy_url
        store.client().put("a", 1)
        for _ in range(3):
            running = processes_of(directory)
            assert len(running) == 3
            processes.send(running, signal.SIGKILL)
            processes.wait(running, 10)
            wait_until(lambda: PROXY.running(directory), "the proxy runs again")
            with redis.from_url(url) as connection:
                assert connection.get("a") == b"1"
        store.kill_proxy()
        crash(store.nodes[0])
        assert PROXY.running(directory) is None
    with LocalCluster(directory=directory) as store:
        assert store.proxy_url == url


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["paused node", "dead supervisor", "removed directory"])
def test_nothing_outlives_the_last_holder(directory, fault):
    with program(directory, HOLDER.replace("redis_url", "proxy_url")) as holder:
        holder.stdout.readline()
        running = processes_of(directory)
        holder.send_signal(signal.SIGSTOP)
        if fault == "paused node":
            Cluster.load(directory).pause("leader")
        elif fault == "dead supervisor":
            SUPERVISOR.kill(directory)
        else:
            shutil.rmtree(directory)
        holder.kill()
    wait_until(lambda: not any(map(processes.alive, running)), "the store has ended")
    assert directory.exists() == (fault != "removed directory")


FORKING = """
import multiprocessing.pool, os, signal, socket, sys, retinue
listener = socket.create_server(("127.0.0.1", 0))
listener.set_inheritable(True)  # as web servers do
store = retinue.LocalCluster(directory=sys.argv[1]).start()
port = listener.getsockname()[1]
listener.close()
{before_fork}
if not os.fork():
    print(port, flush=True)
    sys.stdin.readline()
    print(store.client().put("a", 1).committed, flush=True)
    if multiprocessing.active_children():
        os._exit(0)  # A usual exit would signal the parent's children.
"""


DAEMON = "multiprocessing.get_context('fork').Process(target=signal.pause, daemon=True).start()"


@pytest.mark.parametrize("before_fork", ["", DAEMON], ids=["alone", "beside a daemonic child"])
def test_a_forked_child_holds_the_store_which_inherits_no_socket(directory, before_fork):
    with program(directory, FORKING.format(before_fork=before_fork)) as parent:
        port = int(parent.stdout.readline())
        assert parent.wait() == 0
        socket.create_server(("127.0.0.1", port)).close()
        parent.stdin.close()
        assert parent.stdout.readline() == "True\n"


REOPENING = """
import os, sys, retinue
with retinue.LocalCluster(directory=sys.argv[1]):
    print(flush=True), input()
    fork = os.fork()
for _ in range(5):
    retinue.LocalCluster(directory=sys.argv[1]).start().stop()
os.write(1, b"%d\\n" % os.getpid()), sys.stdin.read()
if fork:
    os.waitpid(fork, 0)
"""


def test_however_often_a_program_opens_its_store_one_thread_remains_to_reap_the_nodes(directory):
    with program(directory, REOPENING) as first:
        first.stdout.readline()
        started, parent = processes_of(directory), psutil.Process(first.pid)
        with LocalCluster(directory=directory):
            print(file=first.stdin, flush=True)
            (fork,) = {psutil.Process(int(first.stdout.readline())) for _ in range(2)} - {parent}
            wait_until(lambda: (parent.num_threads(), fork.num_threads()) == (2, 1), "the other threads have ended")
        wait_until(lambda: not any(each.is_running() for each in started), "no zombie is left")
        wait_until(lambda: parent.num_threads() == 1, "that thread has ended too")


@pytest.mark.slow
def test_a_store_moves_with_a_warning_if_its_port_is_taken(directory, caplog):
    with LocalCluster(directory=directory) as store:
        store.client().put("a", 1)
        address, url = store.nodes[0].redis_address, store.url
    (taken,) = free_ports(1)
    with socket.create_server(("127.0.0.1", taken)), pytest.raises(SettingsError, match="is in use"):
        LocalCluster(directory=directory, port=taken).start()
    with socket.create_server(address), LocalCluster(directory=directory) as store:
        assert store.client().get("a").value == 1
        assert f"moves from {urlsplit(url).port} to {urlsplit(store.url).port}" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("subcommand", [["nodes"], ["restart", "leader"]])
def test_the_copy_of_a_running_store_leaves_the_original_alone(directory, tmp_path, subcommand):
    with LocalCluster(directory=directory) as store:
        store.client().put("a", 1)
        run_subcommand(directory, *subcommand)
        running = processes_of(directory)
        shutil.copytree(directory, tmp_path / "copy")
        with LocalCluster(directory=tmp_path / "copy") as copy:
            copy.client().put("a", 2)
        assert (processes_of(directory), store.client().get("a").value) == (running, 1)


@pytest.mark.slow
def test_subcommands_act_on_the_store_and_their_nodes_end_with_it(directory):
    with LocalCluster(directory=directory) as store:
        store.client().put("a", 1)
        url = store.proxy_url
        run_subcommand(directory, "stop")
        assert PROXY.read(directory).pid == 0, "the supervisor leaves it down"
        run_subcommand(directory, "start")
        assert (store.client().get("a").value, store.proxy_url) == (1, url)
        run_subcommand(directory, "member", "add")
        run_subcommand(directory, "stop")
        assert not any(node.is_running for node in store.nodes)
        with LocalCluster(directory=directory) as second:
            assert (len(second.nodes), second.client().get("a").value) == (2, 1)
        run_subcommand(directory, "restart")
        restarted = [Cluster.load(directory).process(name) for name in ("leader", "follower1")]
    assert not any(map(processes.alive, restarted))


@pytest.mark.slow
def test_a_cluster_of_the_command_is_not_shared(directory):
    with Cluster(directory, free_ports(1)) as cluster:
        with pytest.raises(ClusterError, match=f"in use by a running cluster.*{cluster.url('leader')}"):
            LocalCluster(directory=directory).start()
        assert cluster.running("leader")
    with LocalCluster(directory=directory) as store:
        assert store.url == cluster.url("leader")


@pytest.mark.slow
def test_a_node_that_cannot_start_is_tried_until_it_can(directory):
    with LocalCluster(directory=directory) as store:
        node, log = store.nodes[0], directory / "supervisor.log"
        supervisor = psutil.Process(SUPERVISOR.running(directory).pid)
        supervisor.suspend()
        processes.terminate([psutil.Process(node.pid)], 0)
        with socket.create_server(("127.0.0.1", urlsplit(node.url).port)):
            supervisor.resume()
            wait_until(lambda: "is in use" in log.read_text(), "the supervisor logs why")
        store.wait_for_leader()


@pytest.mark.slow
def test_a_holder_in_another_container_is_refused(directory):
    unshare = ["unshare", "--map-root-user", "--net"]
    with suppress(FileNotFoundError):
        if subprocess.run([*unshare, "true"], check=False).returncode == 0:
            with LocalCluster(directory=directory):
                command = [*unshare, sys.executable, "-c", HOLDER, Path(directory)]
                done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
            assert "in use by a program in another container" in done.stderr
            return
    pytest.skip("it needs unshare and user namespaces")


KILLED_WHILE_LAUNCHING = """
import os, sys, retinue

def kill_before_the_record(event, arguments):
    if event == "os.posix_spawn" and "follower2" in arguments[2].get("RETINUE_DATA_DIR", ""):
        os.kill(os.getpid(), 9)

sys.addaudithook(kill_before_the_record)
retinue.LocalCluster(directory=sys.argv[1]).start()
"""


@pytest.mark.slow
def test_nodes_that_were_never_recorded_give_way(directory):
    with LocalCluster(3, directory=directory) as store:
        urls = store.urls
    with program(directory, KILLED_WHILE_LAUNCHING) as first:
        assert first.wait() == -signal.SIGKILL
    with LocalCluster(directory=directory) as store:
        assert store.urls == urls


@pytest.mark.slow
def test_a_holder_of_a_removed_directory_leaves_the_next_store_alone(directory):
    with LocalCluster(directory=directory) as old:
        shutil.rmtree(directory)
        with LocalCluster(directory=directory) as new:
            with pytest.raises(ClusterError, match="was removed while"):
                old.nodes[0].kill()
            old.stop()
            new.client().put("a", 1)
