"""`leave` and `resync`, with real node processes on loopback."""

import json
import shutil
from pathlib import Path

import pytest

from retinue.cli import leaving
from retinue.cluster.home import addresses, aside, joining, process


def three(machines) -> None:
    ticket = machines.create("a", "init").split()[-1]
    assert [done.stderr for done in machines.join_at_once(ticket, "b", "c") if done.returncode] == []
    machines.run("a", "put", "color", "blue")


def leave(machines, name: str, *options: str) -> dict:
    return json.loads(machines.run(name, "leave", "--yes", "--json", *options))


def test_a_damaged_node_resyncs_a_clone_removes_nobody_and_the_leader_leaves(machines) -> None:
    three(machines)
    assert "a leads" in machines.run("a", "resync", "--yes", code=4)
    machines.run("c", "stop")
    (machines.home("c").data_dir / "retinue.db").write_bytes(b"damaged" * 1000)
    assert "confirm with --yes" in machines.run("c", "resync", code=2)
    old = json.loads(machines.run("c", "resync", "--yes", "--json"))["aside"]
    assert Path(old, "retinue.db").read_bytes() == b"damaged" * 1000
    assert machines.run("c", "get", "color", "--read", "local") == "blue"

    shutil.copytree(machines.home("b").path, machines.home("clone").path)
    assert "is a clone" in machines.run("clone", "resync", "--yes", code=1)
    assert not leave(machines, "clone")["removed"]
    assert process.running(machines.home("b"))
    assert "confirm with --yes" in machines.run("a", "leave", code=2)
    assert machines.members("a") == (["a", "b", "c"], 1)

    node, left = process.running(machines.home("a")), leave(machines, "a")
    assert left["removed"]
    assert not node.is_running()
    assert Path(left["aside"], "data/retinue.db").exists()
    assert leave(machines, "a") == {"removed": False, "aside": None}
    assert machines.members("b")[0] == ["b", "c"]
    assert "a has joined: 3 nodes" in machines.create("a", "join", machines.invite("b"))


@pytest.mark.slow
def test_members_leave_down_to_the_last(machines, monkeypatch) -> None:
    three(machines)
    identity = addresses.new_identity("d", "127.0.0.1", machines.options("d")[-2])
    joining.create_home(machines.home("d"), identity, joining.parse_ticket(machines.invite("a")))
    process.start(machines.home("d"), background=True)
    assert "has not finished joining" in machines.run("d", "leave", "--yes")

    machines.run("a", "member", "remove", "c")  # as far as an interrupted `leave` gets
    assert not leave(machines, "c")["removed"]
    machines.kill("a")
    with monkeypatch.context() as patched:
        patched.setattr(leaving, "SURVEY_TIMEOUT_S", 0.1)
        machines.kill("b")
        assert "leave --force" in machines.run("b", "leave", "--yes", code=4)
        assert "only replica" in machines.run("b", "resync", "--yes", code=4)
    for name in "ab":
        machines.run(name, "start")
    machines.run("a", "put", "color", "red")
    assert leave(machines, "a")["removed"]
    assert machines.run("b", "get", "color") == "red"
    assert "last member" in machines.run("b", "leave", "--yes", code=1)
    assert Path(leave(machines, "b", "--force")["aside"], "secret").exists()


def test_a_cluster_that_goes_on_removes_a_machine_by_the_advice_of_a_forced_leave(machines) -> None:
    machines.create("a", "init")
    for name in "bc":
        machines.create(name, "join", machines.invite("a"))
    advice = " ".join(machines.run("c", "leave", "--force", "--yes").split())
    assert "none needs to be if you give up the whole cluster" in advice
    machines.run("a", *advice.split("`")[1].replace("NAME", "c").split()[1:])
    assert machines.members("a")[0] == ["a", "b"]


def test_a_home_that_cannot_be_renamed_is_emptied_also_after_an_interruption(machines, tmp_path) -> None:
    home, disk = machines.home("a").path, tmp_path / "disk"
    (disk / "lost+found").mkdir(parents=True)
    home.parent.mkdir()
    home.symlink_to(disk)
    machines.create("a", "init")
    machines.run("a", "stop")
    (disk / ".retinue-aside").mkdir()
    (disk / "node.json").rename(disk / ".retinue-aside/node.json")
    assert "`retinue leave` again" in machines.create("a", "init", code=2)
    first = Path(leave(machines, "a")["aside"])
    assert aside.contents(home) == []
    machines.create("a", "init")
    second = Path(leave(machines, "a", "--force")["aside"])
    assert {each.name for each in disk.iterdir()} == {"lost+found", ".gitignore", first.name, second.name}
    assert all((each / name).exists() for each in (first, second) for name in ("node.json", "data/retinue.db"))


def test_a_start_finishes_setting_the_data_aside(machines) -> None:
    machines.create("a", "init")
    machines.run("a", "stop")
    data = machines.home("a").data_dir
    old = (data / "retinue.db").read_bytes()
    (data / ".retinue-aside").mkdir()
    (data / "retinue.db").rename(data / ".retinue-aside/retinue.db")
    machines.run("a", "start")
    assert not aside.is_interrupted(data)
    assert [file.read_bytes() for file in data.glob("retinue.aside-*/retinue.db")] == [old]
