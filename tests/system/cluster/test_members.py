"""Member changes on real processes, through the command line, while clients record what they see."""

import json
import os
import re
import resource
import signal
import subprocess
from contextlib import closing, contextmanager

import pytest
import redis

from retinue import cli, tokens
from retinue.cluster.local.cluster import Cluster
from retinue.dashboard import process as dashboard
from retinue.errors import RetinueError
from retinue.plumbing import processes
from retinue.plumbing.ports import free_ports
from retinue.plumbing.settings import RESP_PORT_OFFSET
from tests.dashboard.watching import Watching, states
from tests.system.cluster.verification import dump, led, put, verify, wait_for_agreement
from tests.system.cluster.workload import Load
from tests.waiting import wait_until


class Operator:
    """Runs subcommands beside a local cluster."""

    def __init__(self, cluster, capfd):
        self.cluster, self._capfd = cluster, capfd

    def __call__(self, *arguments, code=0):
        self._capfd.readouterr()
        assert cli.main(list(arguments)) == code, self._capfd.readouterr()
        self.cluster.reload()
        return "".join(self._capfd.readouterr())

    def members(self):
        listed = json.loads(self("member", "list", "--json"))
        return {each["name"]: each["url"] for each in listed["members"]}


@pytest.fixture
def operate(start_cluster, capfd, monkeypatch):
    def operate(followers, **settings):
        cluster = start_cluster(followers, **settings)
        monkeypatch.setenv("DATA_DIR", str(cluster.data_dir))
        return Operator(cluster, capfd)

    return operate


@contextmanager
def machine(folder):
    """A blank follower that the local cluster does not manage. Yields its URL."""
    (port,) = free_ports(1)
    arguments = ["serve", "--role", "follower", "--port", str(port), "--data-dir", str(folder)]
    process = processes.spawn([*processes.RETINUE, *arguments], {}, folder.with_suffix(".log"))
    try:
        yield f"http://127.0.0.1:{port}"
    finally:
        process.kill()
        processes.wait([process], 10)


@pytest.mark.slow
def test_a_cluster_grows_from_one_to_five_and_loses_its_leader_under_load(operate):
    retinue = operate(0, write_quorum="majority")
    cluster, history = retinue.cluster, []
    with Load(cluster, history, "growing", 4) as load:
        for nodes in range(2, 6):
            load.wait_for_writes(20)
            assert f"Nodes: {nodes}. Write quorum: {nodes // 2}." in retinue("member", "add")
    with Load(cluster, history, "shrinking", 4) as load:
        load.wait_for_writes(20)
        assert "Stopped the local process of leader" in retinue("member", "remove", "leader")
        load.wait_for_writes(20)
        cluster.kill(leader := led(cluster))
        load.wait_for_writes(20)
        cluster.start([leader])
    assert cluster.names == tuple(retinue.members()) == ("follower1", "follower2", "follower3", "follower4")
    cluster.stop()
    cluster.start()
    put(cluster, "after", "a restart", led(cluster))
    assert Cluster.load(cluster.data_dir).names == cluster.names
    verify(cluster, history)


@pytest.mark.parametrize("restarts", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_an_interrupted_addition_keeps_its_node_and_a_repeat_adds_no_other(operate, restarts):
    retinue = operate(1, write_quorum=1, failover_ms=60_000, peer_timeout_ms=60_000)
    cluster = retinue.cluster
    version = put(cluster, "color", "blue")["version"]
    cluster.pause("follower1")
    with subprocess.Popen([*processes.RETINUE, "member", "add"], preexec_fn=default_interrupt) as adding:
        wait_until(lambda: cluster.request("leader", "GET", "/status").json_object["last_version"] > version)
        adding.send_signal(signal.SIGINT)
    cluster.resume("follower1")
    if restarts:
        retinue("restart", "--failover-ms=1000")
        dashboard.stop(cluster.data_dir)
    else:
        assert "Nodes: 3." in retinue("member", "add")
    assert cluster.names == tuple(retinue.members()) == ("leader", "follower1", "follower2")
    cluster.wait_healthy()


def default_interrupt():
    signal.signal(signal.SIGINT, signal.SIG_DFL)


def test_a_repeated_change_claims_nothing_and_finishes_the_local_part(operate):
    retinue = operate(0, write_quorum=0)
    cluster = retinue.cluster
    assert "cellar was added" in retinue("member", "add", "--name", "cellar")
    again = ("member", "add", cluster.url("follower1"), "--name")
    assert "cellar is a member already. Nodes: 2" in retinue(*again, "cellar")
    message = retinue(*again, "attic", "--write-quorum", "1")
    assert "not renamed to attic" in message
    assert "was not changed: run `retinue config write_quorum=1`" in message
    assert re.search(r"^ *cellar +follower ", retinue("nodes"), re.MULTILINE)
    assert json.loads(retinue("nodes", "--json"))["nodes"][1]["name"] == "follower1"
    # The log of the restart names the label, which the new member learns only with the leader's next commit point.
    wait_until(
        lambda: "cellar" in str(cluster.request("follower1", "GET", "/status").json_object["members"]),
        "the new member knows its label",
    )
    assert "Stopped cellar." in retinue("stop", "cellar")
    cluster.stop()
    assert re.search(r"^ *cellar +none ", retinue("nodes"), re.MULTILINE)
    with subprocess.Popen([*processes.RETINUE, "up"], stdout=subprocess.PIPE, text=True) as up:
        lines = [up.stdout.readline() for _ in cluster.names]
        up.terminate()
    assert [line.partition(":")[0] for line in lines] == ["leader", "cellar"]
    cluster.start()
    assert "node cellar serves" in retinue("logs", "cellar")
    cluster.request(cluster.leader(), "DELETE", "/members/cellar", timeout_s=20).checked()
    assert "Stopped the local process of cellar" in retinue("member", "remove", "cellar", code=3)


def test_a_dead_machine_is_replaced_under_a_new_address_under_load(operate, tmp_path):
    retinue = operate(2, write_quorum=1)
    cluster, history = retinue.cluster, []
    with machine(tmp_path / "new") as url:
        with Load(cluster, history, "load", 4) as load:
            load.wait_for_writes(20)
            assert "follower2 still responds" in retinue("member", "replace", "follower2", url, code=1)
            cluster.kill("follower2")
            load.wait_for_writes(20)
            retinue("member", "replace", "follower2", url)
            assert (retinue.members()["follower2"], cluster.names) == (url, ("leader", "follower1"))
            cluster.kill("leader")  # From here on, elections and writes need the vote of the new machine.
            load.wait_for_writes(20)
            cluster.start(["leader"])
        wait_for_agreement(cluster)
        verify(cluster, history)


@pytest.mark.slow
def test_refusals_change_nothing(operate, start_cluster):
    retinue, other = operate(1, write_quorum=1), start_cluster(0)
    before = retinue.members()
    assert "No member is called 'nobody'" in retinue("member", "remove", "nobody", code=3)
    assert "--write-quorum" in retinue("member", "remove", "follower1", code=2)
    assert "give a write quorum" in retinue("member", "add", "--write-quorum", "3", code=2)
    assert "choose another label" in retinue("member", "add", "--name", "follower9", code=2)
    assert "is the address of leader" in retinue("member", "replace", "follower1", before["leader"], code=1)
    assert "belongs to cluster" in retinue("member", "add", other.url("leader"), code=1)
    assert retinue.members() == before
    assert retinue.cluster.names == tuple(before)
    for cluster in other, retinue.cluster:
        put(cluster, "key", "both still write")
    retinue("member", "add")
    assert "retinue member" in retinue("restart", "--follower-count", "1", code=2)


def test_a_local_addition_that_was_killed_after_starting_its_node_is_finished(operate):
    retinue = operate(1, write_quorum=1)
    killed = "import os, sys; from pathlib import Path; from retinue.cluster.local.cluster import Cluster; "
    killed += "Cluster.load(Path(sys.argv[1])).add(lambda _: os._exit(9))"
    assert subprocess.run([processes.RETINUE[0], "-c", killed, retinue.cluster.data_dir], check=False).returncode == 9
    retinue("member", "add")
    assert retinue.cluster.names == tuple(retinue.members()) == ("leader", "follower1", "follower2")


def test_a_token_that_does_not_fit_on_the_disk_leaves_its_file_usable(tmp_path):
    file = tmp_path / "tokens"
    tokens.create(file, "read")
    before = file.read_bytes()
    done = subprocess.run(
        [*processes.RETINUE, "token", "create", "--role", "read", "--file", str(file)],
        preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_FSIZE, (len(before) + 10,) * 2),
        env=os.environ | {"PYTHONDONTWRITEBYTECODE": "1"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert ("cannot be written" in done.stderr, done.stdout, file.read_bytes()) == (True, "", before)


def test_a_node_that_was_removed_while_it_was_down_does_not_block_a_start(start_cluster):
    cluster = start_cluster(2, write_quorum=1)
    cluster.kill("follower2")
    cluster.request("leader", "DELETE", "/members/follower2?write_quorum=1", timeout_s=15).checked()
    put(cluster, "key", 1)
    cluster.stop()
    cluster.start()
    assert cluster.names == ("leader", "follower1")
    wait_for_agreement(cluster)
    assert b"key" in dump(cluster, "follower1")


@pytest.mark.slow
def test_a_cluster_with_fixed_distances_can_be_managed_after_a_change(operate):
    retinue = operate(2, write_quorum=1, distances_ms="1,2")
    retinue("member", "remove", "follower1", "--write-quorum", "1")
    assert tuple(retinue.members()) == ("leader", "follower2")
    retinue("stop")
    retinue = operate(1, write_quorum=1, distances_ms="1")
    retinue("member", "add")
    assert tuple(retinue.members()) == ("leader", "follower1", "follower2")


def test_the_page_and_sentinel_follow_a_change(operate):
    retinue = operate(2, write_quorum=1)
    cluster = retinue.cluster

    def redis_ports(*names):
        return {int(cluster.url(name).rpartition(":")[2]) - RESP_PORT_OFFSET for name in names}

    def offered(node):
        with redis.Redis("127.0.0.1", *redis_ports(node)) as client:
            return {each["port"] for each in client.sentinel_slaves("mymaster")}

    record = dashboard.start(cluster.data_dir)
    try:
        with closing(Watching(record.port, record.token)) as page:
            page.until(lambda hello: len(hello["members"]) == 3, "hello")
            retinue("member", "add")
            retinue("member", "remove", "follower1")
            names = ["leader", "follower2", "follower3"]
            page.until(lambda hello: [each["name"] for each in hello["members"]] == names, "hello")
            tick = page.until(lambda tick: "holds" in tick and all(node.get("pid") for node in tick["nodes"]))
            assert list(states(tick)) == names
            assert list(tick["holds"]) == names[1:]
            for node in names:
                wait_until(lambda node=node: offered(node) == redis_ports(*names[1:]), f"{node} offers the followers")
    finally:
        dashboard.stop(cluster.data_dir)
    with pytest.raises(RetinueError, match="There is no node follower1"):
        cluster.start(["follower1"])
