"""A store runs while any process that has opened it exists, whatever that process does, and whichever came first."""

import os
import shutil
import signal
import socket
import sys
from contextlib import ExitStack
from pathlib import Path
from urllib.parse import urlsplit

import psutil
import pytest
import redis

from retinue import LocalCluster
from retinue.cluster.local import holders
from retinue.cluster.local.cluster import Cluster
from retinue.cluster.local.sidecars import SUPERVISOR
from retinue.errors import RetinueError, SettingsError
from retinue.plumbing import processes
from tests.cluster.embedded.programs import HOLDER, crash, install, processes_of, program
from tests.server.resp.serving import in_threads
from tests.waiting import wait_until

DAEMON = """
import os, sys, retinue
store = retinue.LocalCluster(directory=sys.argv[1]).start()
if os.fork():
    os._exit(0)
os.closerange(3, 1024)
files = [open(f"{sys.argv[1]}-{number}", "w") for number in range(9)]
print("detached", flush=True)
sys.stdin.read()
print(store.client().put("a", 1).committed, flush=True)
"""


def test_a_daemon_keeps_its_store_whose_node_replaces_the_supervisor(directory):
    with program(directory, DAEMON) as parent:
        assert (parent.stdout.readline(), parent.wait()) == ("detached\n", 0)
        assert holders.is_held(directory)
        SUPERVISOR.kill(directory)
        wait_until(lambda: SUPERVISOR.running(directory), "there is a supervisor again")
        parent.stdin.close()
        assert parent.stdout.readline() == "True\n"


DETACHING = """
{preamble}
import os, select, signal, sys, retinue
store = retinue.LocalCluster(directory=sys.argv[1], **{options}).start()
store.client().put("a", "kept")
if os.fork():
    os._exit(0)
print(len(os.listdir("/proc/self/task")), flush=True)
os.setsid()
if os.fork():
    os._exit(0)
if "gevent" not in sys.modules:  # Its loop needs its descriptors.
    os.closerange(3, 1024)
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
os.kill(os.getpid(), signal.SIGTERM)
select.select([sys.stdin], [], [])
print(store.client().get("a").value, flush=True)
"""
GEVENT = "from gevent import monkey; monkey.patch_all()"


@pytest.mark.skipif(sys.platform != "linux", reason="counts threads in /proc")
@pytest.mark.slow(unless=["plain", "gevent"])
@pytest.mark.parametrize(
    ("preamble", "options"),
    [("", {}), (GEVENT, {}), ("", {"nodes": 3, "tls": True, "require_token": True})],
    ids=["plain", "gevent", "three nodes with TLS and tokens"],
)
def test_a_daemon_gets_its_store_back_after_all_processes_of_the_store_were_killed(directory, preamble, options):
    with program(directory, DETACHING.format(preamble=preamble, options=options)) as parent:
        assert (parent.stdout.readline(), parent.wait()) == ("1\n", 0), "a plain fork has a single thread"
        killed = processes_of(directory)
        processes.send(killed, signal.SIGSTOP)  # So none of them replaces another.
        processes.send(killed, signal.SIGKILL)
        count = 1 + options.get("nodes", 1)
        wait_until(lambda: len({*processes_of(directory)} - {*killed}) == count, "the supervisor and nodes are back")
        parent.stdin.close()
        assert parent.stdout.readline() == "kept\n", "no thread of ours has taken the signal that it has blocked"


GREENLETS = f"""
{GEVENT}
import gevent, os, signal, subprocess, sys, retinue
blocked = set()
def note_blocked_signals():
    while True:
        blocked.update(signal.pthread_sigmask(signal.SIG_BLOCK, []))
        gevent.sleep(0)
other = gevent.spawn(note_blocked_signals)
with retinue.LocalCluster(directory=sys.argv[1]):
    other.kill()
    print(sorted(blocked), flush=True)
    if not (worker := os.fork()):
        os.setsid()
        job = gevent.spawn(os.write, 1, b"job\\n")
        subprocess.run(["true"])
        job.join()
        os._exit(0)
    os.waitpid(worker, 0)
"""


def test_other_greenlets_run_neither_with_blocked_signals_nor_in_a_subprocess(directory):
    with program(directory, GREENLETS) as application:
        assert (application.stdout.read(), application.wait()) == ("[]\njob\n", 0)


EXITING = """
import atexit, shutil, sys
sys.executable = shutil.which("false")  # as under uWSGI
atexit.register(lambda: print([each.put("a", 1).committed for each in clients]))
import retinue
clients = [retinue.LocalCluster(directory=each).start().client() for each in (sys.argv[1], None)]
"""


def test_a_program_that_is_not_python_writes_in_its_last_exit_handler(directory):
    with program(directory, EXITING) as exiting:
        assert (exiting.stdout.read(), exiting.wait()) == ("[True, True]\n", 0)
    assert not processes_of(directory), "the program waits for the end"


def test_a_deployment_deletes_the_environment_and_the_link_of_the_first_program(directory, tmp_path):
    python = install(release := tmp_path / "release")
    directory.mkdir()
    (release / "data").symlink_to(directory)
    with program(release / "data", HOLDER.replace("redis_url", "proxy_url"), python, cwd=release) as old:
        url, started = old.stdout.readline().strip(), processes_of(directory)
        with program(directory, python=python.with_name("python3")) as same:
            assert same.stdout.readline()
        assert processes_of(directory) == started, "another name of the same Python replaces nothing"
        with LocalCluster(directory=directory) as store:
            old.communicate()
            shutil.rmtree(release)
            wait_until(lambda: not any(map(processes.alive, started)), "its processes are replaced")
            assert store.proxy_url == url
            crash(store.nodes[0])
            with redis.from_url(url) as connection:
                assert connection.eval("return cjson.encode({1})", 0) == b"[1]"


@pytest.mark.slow
def test_a_cluster_keeps_its_quorum_while_it_moves_to_another_environment(directory, tmp_path):
    python = install(release := tmp_path / "release")
    with program(directory, HOLDER.replace("directory=", "3, directory="), python) as old:
        old.stdout.readline()
        with LocalCluster(directory=directory) as store:
            old.communicate()
            started, listening, health = {node.pid for node in store.nodes}, [], Cluster.load(directory).health

            def has_moved():
                pids = [node.pid for node in store.nodes]
                listening.append(sum(not health.why_not_listening(node.name) for node in store.nodes))
                return None not in pids and started.isdisjoint(pids)

            shutil.rmtree(release)
            wait_until(has_moved, "its nodes are replaced", 60)
            assert min(listening) == 2


def test_an_argument_that_no_holder_has_given_restarts_the_nodes(directory):
    def limit():
        return script.client().request("GET", "/config")["max_data_bytes"]

    with LocalCluster(3, directory=directory) as script:
        script.client().put("a", 1)
        with LocalCluster(directory=directory, max_data_bytes="64MiB", write_quorum=2) as application:
            assert (application.urls, application.client().get("a").value) == (script.urls, 1)
            assert (limit(), application.leader.client().status()["write_quorum"]) == (64 << 20, 2)
            script.nodes[0].kill()
            script.nodes[0].start()
            assert limit() == 64 << 20, "the first holder starts nodes with the new settings too"
            with pytest.raises(SettingsError, match="running with write_quorum=2"):
                LocalCluster(directory=directory, write_quorum=1).start()


def test_applying_the_write_quorum_waits_for_a_change_that_is_in_progress(directory):
    """A restarted leader may be making the same change. Here a second thread does, and the delay makes both overlap."""
    with LocalCluster(3, directory=directory, write_quorum=1, min_delay_ms=400, max_delay_ms=400) as store:
        store.configure(write_quorum=2)
        in_threads(lambda _: store._running().apply_write_quorum(), 2)
        assert store.client().status()["write_quorum"] == 1


def test_a_store_goes_on_as_before_if_the_new_arguments_do_not_start(directory):
    with LocalCluster(directory=directory) as store, socket.create_server(("127.0.0.2", urlsplit(store.url).port)):
        with pytest.raises(RetinueError, match="is in use"):
            LocalCluster(directory=directory, host="0.0.0.0", insecure=True).start()
        assert store.client().put("a", 1).committed
        assert "host" not in Cluster.load(directory).settings


@pytest.mark.slow
def test_a_temporary_cluster_is_cleaned_up_by_a_replaced_supervisor(directory):
    with program(directory, HOLDER.replace("directory=sys.argv[1]", "").replace("redis_url", "directory")) as holder:
        temporary = Path(holder.stdout.readline().strip())
        SUPERVISOR.kill(temporary)
        wait_until(lambda: SUPERVISOR.running(temporary), "there is a supervisor again")
        os.kill(holder.pid, signal.SIGKILL)
        wait_until(lambda: not temporary.exists() and not processes_of(temporary), "nothing is left")


def test_the_store_goes_on_for_a_program_that_opens_it_while_the_last_one_dies(directory):
    def wants_lock():
        return processes.alive(supervisor) and any(each.path == lock for each in supervisor.open_files())

    with program(directory) as last, ExitStack() as stack:
        last.stdout.readline()
        supervisor, lock = psutil.Process(SUPERVISOR.running(directory).pid), str(directory / holders.LOCK_FILE)
        with holders.locked(directory):
            last.kill()
            last.wait()
            wait_until(wants_lock, "the supervisor has found no holder")
            stack.callback(holders.Hold(directory, is_temporary=False).release, with_children=True)
        wait_until(lambda: not wants_lock(), "the supervisor has decided")
        assert "stopping the store" not in (directory / SUPERVISOR.log_name).read_text()
        assert processes.alive(supervisor)
