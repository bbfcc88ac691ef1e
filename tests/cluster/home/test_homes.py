"""`init`, `join`, `invite` and the home, with real node processes on loopback."""

import json
import os
import re
import shutil
import socket
import subprocess
from contextlib import closing
from pathlib import Path

import pytest

from retinue import Client
from retinue.cli import build_parser, main
from retinue.cli.destination import chosen_home
from retinue.client.blocking import call
from retinue.cluster.home import addresses, joining, systemd
from retinue.cluster.home.files import Home
from retinue.errors import Conflict
from retinue.plumbing import processes
from tests.waiting import wait_until


def assert_that_output_has_the_operators_names(machines) -> None:
    """b takes over from a, and hands back."""
    assert "a has led for" in (status := machines.run("a", "status"))
    assert "it is the first node of the cluster" in status
    assert "Epochs jump to 1000000000" in machines.run("b", "promote")
    rows = [line.split() for line in machines.run("b", "member", "list").splitlines() if "https:" in line]
    assert sorted((row[1], row[3]) for row in rows) == [("a", "follower"), ("b", "leader"), ("c", "follower")]
    assert sorted(row[0] for row in rows) == ["follower1", "follower2", "leader"], "scripts read the columns by place"
    config = machines.run("b", "config", 'links={"a": {"loss": 0}}', "--url", machines.home("b").identity().url)
    assert re.search(r'^node +b\nmembers +\["a", .*\nlinks\n +a\n', config, re.MULTILINE)
    assert "has links with a, " in machines.run("b", "config", 'cut=["z"]', code=2)
    home = machines.home("b")
    metrics = call(home.identity().url, "GET", "/metrics", token=home.operator_token(), ca=home.ca_file).body
    assert b'retinue_member_info{member="leader",name="a",self="false"} 1.0' in metrics
    for name in "abc":
        assert not re.search(r"follower\d|node leader|leader leads", machines.run(name, "logs", name))
    machines.run("a", "promote")


def test_a_cluster_grows_and_outlives_its_first_node(machines) -> None:
    line = machines.create("a", "init")
    assert machines.home("a").path.stat().st_mode & 0o777 == 0o700
    assert machines.members("a") == (["a"], 0)
    assert [done.stderr for done in machines.join_at_once(line, "b", "c") if done.returncode] == []
    assert machines.members("a") == (["a", "b", "c"], 1)
    machines.run("c", "put", "color", "blue")
    assert "3 of 3 nodes" in machines.run("b", "doctor", "--wait", "30")

    ticket = line.split()[-1]
    assert "used up" in machines.refused("d", "join", ticket)
    machines.create("b", "join", ticket)
    assert machines.members("a") == (["a", "b", "c"], 1)
    assert "c still responds" in machines.refused("d", "join", machines.invite("a", "--replace", "c"))

    assert_that_output_has_the_operators_names(machines)
    assert machines.run("a", "stop", "a") == "Stopped a.\n"
    assert machines.run("a", "get", "color").strip() == "blue"

    def advises_a_ticket() -> bool:
        main(["doctor", "--home", str(machines.home("b").path)])
        return "retinue invite --replace a" in machines.capsys.readouterr().out

    wait_until(advises_a_ticket, poll_s=0.1)
    shutil.rmtree(machines.home("a").data_dir)
    assert "retinue join" not in machines.create("a", "init")
    with Client(machines.home("a").identity().url, ca=machines.home("a").ca_file, timeout_s=20) as client:
        client.request("GET", "/readyz")
    assert machines.run("a", "get", "color", "--url", machines.home("a").identity().url).strip() == "blue"
    assert machines.members("a") == (["a", "b", "c"], 1)


def test_refusals_change_nothing_and_an_interrupted_join_goes_on(machines) -> None:
    machines.create("a", "init")
    expired = machines.invite("a", "--ttl", "1ms")
    assert "expired" in machines.refused("b", "join", expired)
    ticket = machines.invite("a")
    address, ca, key = ticket.replace("/", " ").replace(".", " ").replace("127 0 0 1", "127.0.0.1").split()
    foreign_ca = f"{address}/{'0' * 64}.{key}"
    assert "did not issue" in machines.refused("b", "join", f"{address}/{ca}.{'0' * 32}")
    assert "does not have the ticket's hash" in machines.refused("b", "join", foreign_ca)
    assert key[:-1] not in machines.refused("b", "join", ticket[:-1], code=2)
    assert "another cluster" in machines.create("a", "join", foreign_ca, code=2)
    assert "has the name a" in machines.run("a", "init", "--name", "other", "--background", code=2)
    assert "Another member is called a" in machines.run("b", "join", ticket, *machines.options("b"), "--name=a", code=1)
    for offset in (0, 1000, -1600):
        with closing(socket.create_server(("127.0.0.1", machines.ports["b"] + offset))):
            assert f"Port {machines.ports['b'] + offset}," in machines.refused("b", "join", ticket, code=2)
            machines.refused("b", "init", code=2)
    silent = {"ticket": key, "url": f"https://127.0.0.1:{machines.ports['b']}", "nonce": "0" * 32}
    with Client(f"https://{address}", ca=ca) as client, pytest.raises(Conflict, match="does not reach the new node"):
        client.request("POST", "/join", silent)

    identity = addresses.new_identity("b", "127.0.0.1", str(machines.ports["b"]))
    joining.create_home(machines.home("b"), identity, joining.parse_ticket(ticket))
    machines.home("b").identity_file.rename(machines.home("b").path / ".retinue-unfinished")  # killed at the end
    assert "b has joined: 2 nodes" in machines.create("b", "join", ticket)


@pytest.mark.slow
def test_members_come_and_go(machines) -> None:
    machines.create("a", "init")
    joins = machines.join_at_once(machines.invite("a", "--uses", "4"), "b", "c", "d", "e", "f")
    assert sorted(done.returncode for done in joins) == [0, 0, 0, 0, 1]
    (_, b, c, d, e), quorum = machines.members("a")
    assert quorum == 2

    ticket = machines.invite("a", "--replace", e)
    machines.run(b, "promote")
    machines.kill(e)
    assert "g has joined: 5 nodes" in machines.create("g", "join", ticket)
    machines.run("g", "member", "remove", d)
    machines.run("g", "member", "remove", c)
    assert machines.members(b) == (["a", b, "g"], 1)


@pytest.mark.slow
def test_a_machine_joins_during_a_rotation_which_then_voids_tickets(machines) -> None:
    ticket = machines.create("a", "init").split()[-1]
    machines.run("a", "rotate")
    machines.create("b", "join", ticket)
    machines.run("b", "rotate", "--finish")
    address, _, key = ticket.rpartition(".")
    with_new_hash = f"{address.partition('/')[0]}/{machines.run('b', 'ca', '--hash').strip()}.{key}"
    assert "did not issue" in machines.refused("c", "join", with_new_hash)
    assert "c has joined: 3 nodes" in machines.create("c", "join", machines.invite("b"))


@pytest.mark.slow
def test_restore_into_a_home_in_the_foreground(machines, alone) -> None:
    with Client(alone.http.url) as client:
        client.put("restored/flags", {"beta": True})
    assert (
        main(["backup", "shop.jsonl", "--url", alone.http.url])
        == main(["backup", "other.jsonl", "--url", alone.http.url])
        == 0
    )
    assert main(["backup", "--check", "shop.jsonl"]) == 0  # RETINUE_HOME names no home yet
    Path("cut.jsonl").write_bytes(Path("shop.jsonl").read_bytes()[:-20])
    assert main(["restore", "cut.jsonl", *machines.options("x")]) != 0
    assert not (machines.folder / "unused").exists()

    options = ["--home", str(machines.home("x").path), *machines.options("x")[:-1], "--foreground"]
    with subprocess.Popen([*processes.RETINUE, "restore", "shop.jsonl", *options], stdout=subprocess.PIPE) as node:
        try:
            assert node.stdout.readline().startswith(b"A new cluster with")
            assert "y has joined" in machines.create("y", "join", node.stdout.readline().decode())
            assert json.loads(machines.run("y", "get", "restored/flags")) == {"beta": True}
            machines.create("x", "restore", "shop.jsonl")
            assert "never overwrites" in machines.create("x", "restore", "other.jsonl", code=2)
            machines.kill("y")
        finally:
            node.terminate()
    assert node.returncode == 0


@pytest.mark.slow
def test_serve_tells_systemd_when_it_listens(machines) -> None:
    machines.create("a", "init")
    machines.run("a", "stop")
    environment = os.environ | {"NOTIFY_SOCKET": "notify", "RETINUE_HOME": str(machines.home("a").path)}
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind("notify")
        manager.settimeout(30)
        node = subprocess.Popen([*processes.RETINUE, "serve"], env=environment)
        assert manager.recv(100) == b"READY=1"
    machines.run("a", "put", "k", "v")
    machines.run("a", "restart", "--background")
    wait_until(lambda: node.poll() is not None)
    assert machines.run("a", "get", "k").strip() == "v"
    assert "serves https://" in machines.run("a", "logs")


@pytest.mark.parametrize("name", ["notes", "unfinished"])
def test_a_directory_with_other_files_is_left_alone(machines, name) -> None:
    machines.home("a").path.mkdir(parents=True)
    (machines.home("a").path / name).write_text("mine")
    assert "is not empty" in machines.create("a", "init", code=2)
    assert [entry.name for entry in machines.home("a").path.iterdir()] == [name]
    assert "not a node's home" in machines.run("a", "status", code=2)


@pytest.mark.slow
def test_the_home_of_a_removed_member_does_not_pass_for_joined(machines) -> None:
    ticket = machines.create("a", "init").split()[-1]
    machines.create("b", "join", ticket)
    machines.run("a", "member", "remove", "b")
    wait_until(lambda: json.loads(machines.run("b", "status", "--json"))["removed"], poll_s=0.1)
    assert "run `retinue leave" in machines.create("b", "join", machines.invite("a"), code=1)


@pytest.mark.slow
def test_a_start_does_not_need_a_redis_port_that_is_turned_off(machines) -> None:
    machines.create("a", "init")
    machines.run("a", "stop")
    file = machines.home("a").settings_file
    file.write_text(file.read_text().replace("resp = true", "resp = false"))
    with closing(socket.create_server(("127.0.0.1", machines.ports["a"] - 1600))):
        machines.run("a", "start", "--background")


@pytest.mark.usefixtures("machines")
def test_the_local_cluster_of_run_sh_ignores_a_home(monkeypatch) -> None:
    def chosen(*words: str, has_local_cluster: bool) -> bool:
        return chosen_home(build_parser().parse_args(words), has_local_cluster=has_local_cluster) is not None

    assert chosen("stop", has_local_cluster=False)
    assert not chosen("stop", "follower1", has_local_cluster=True)
    monkeypatch.setenv("DATA_DIR", "cluster")
    assert not chosen("start", has_local_cluster=False)
    assert not chosen("status", has_local_cluster=True)
    assert chosen("status", "--home", "there", has_local_cluster=True)


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="needs systemd-analyze")
@pytest.mark.parametrize("system", [True, False])
def test_systemd_accepts_the_unit(tmp_path, system) -> None:
    file = tmp_path / "retinue.service"
    file.write_text(systemd.unit(Home(tmp_path / 'a "home" at 100% $HOME'), system=system))
    done = subprocess.run(["systemd-analyze", "verify", file], capture_output=True, text=True, check=False)
    assert (done.returncode, [line for line in done.stderr.splitlines() if "retinue" in line]) == (0, [])
