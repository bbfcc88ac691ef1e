"""`retinue salvage` on the data of real nodes, and the steps that it prints."""

import json
import os
import re
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import pytest
import redis

from retinue import Client
from retinue.cli import main
from retinue.client.blocking import call
from retinue.errors import Unreachable
from retinue.node.storage.store import Store
from retinue.plumbing.ports import free_ports
from retinue.plumbing.processes import RETINUE
from retinue.plumbing.settings import RESP_PORT_OFFSET
from tests.node.storage.test_rollback import accept
from tests.releases.recorded import unpack
from tests.server.backup.salvage.stores import DATABASE, WAL, files_in, overwritten, stored
from tests.server.backup.salvage.test_damage import MANY
from tests.waiting import wait_until

pytestmark = pytest.mark.usefixtures("machines")

VALUES = {"before": "kept", "hit": "victim", "after": "kept"}


def damage(data_dir: Path) -> None:
    for file in data_dir.glob(f"{DATABASE}*"):
        file.write_bytes(file.read_bytes().replace(b"victim", b"broken"))


def run(capsys, *words: str, code: int = 0) -> str:
    exit_code = main(words)
    text = "".join(capsys.readouterr())
    assert exit_code == code, text
    return text


def commands(text: str) -> list[list[str]]:
    return [shlex.split(command) for command in re.findall("`(.*?)`", text)]


@contextmanager
def serving(port: int, *words: str, until: str = "/readyz") -> Iterator[Client]:
    """A node's process, which is killed after the block."""

    def responds() -> bool:
        with suppress(Unreachable):
            return call(url, "GET", until).status == 200
        return False

    url = f"http://127.0.0.1:{port}"
    with subprocess.Popen([*RETINUE, *words], env=os.environ | {"PORT": str(port)}) as node, Client(url) as client:
        try:
            wait_until(responds)
            yield client
        finally:
            node.kill()


def test_the_steps_bring_a_plain_node_back(capsys, monkeypatch) -> None:
    monkeypatch.setenv("DATA_DIR", "node")
    (port,), data_dir = free_ports(1), Path("node")
    with serving(port, "serve") as client:
        for key, value in VALUES.items():
            client.put(key, value)
    damage(data_dir)
    os.truncate(data_dir / DATABASE, 100)
    with serving(port, "serve", until="/livez"):
        before = files_in(data_dir)
        text = run(capsys, "salvage", "my keys.jsonl.gz")
        assert files_in(data_dir) == before
    assert "Saved 2 keys" in text
    assert "incomplete or missing: 'before'." in text
    restore, stop, serve = commands(text)
    try:
        run(capsys, *restore[1:])
    finally:
        run(capsys, *stop[1:])
    with serving(port, *serve[1:]) as client:
        client.put("new", "value")
        assert (client.get("before").value, client.get("hit"), client.get("after").value) == ("kept", None, "kept")


def test_a_job_whose_delivery_is_lost_is_delivered_again(capsys, monkeypatch) -> None:
    monkeypatch.setenv("DATA_DIR", "node")
    (port,) = free_ports(1)
    with serving(port, "serve"), redis.Redis(port=port - RESP_PORT_OFFSET) as old:
        old.xgroup_create("jobs", "workers", 0, mkstream=True)
        ids = [old.xadd("jobs", {"n": number}, id=number) for number in (1, 2, 3)]
        old.xreadgroup("workers", "victim", {"jobs": ">"}, count=1)
        old.xreadgroup("workers", "other", {"jobs": ">"}, count=1)
        old.xadd("certain", {"n": 1}), old.xgroup_create("certain", "workers", "$")
    damage(Path("node"))
    text = run(capsys, "salvage", "keys.jsonl")
    run(capsys, "restore", "keys.jsonl", "--for-serve", "--data-dir", "new")
    with serving(port, "serve", "--data-dir", "new"), redis.Redis(port=port - RESP_PORT_OFFSET) as new:
        [(key, entries)] = new.xreadgroup("workers", "next", {"jobs": ">", "certain": ">"})
        assert (key, [id_ for id_, _ in entries]) == (b"jobs", ids)
    assert "'workers' of 'jobs' (it was at 2-0)." in text
    report = json.loads(run(capsys, "salvage", "again.jsonl", "--json"))
    assert report["rewound_groups"] == [{"key": "jobs", "group": "workers", "last_delivered_id": "2-0"}]


def test_the_steps_bring_a_home_back(machines, capsys) -> None:
    machines.create("a", "init")
    for key, value in VALUES.items():
        machines.run("a", "put", key, value)
    machines.run("a", "stop")
    damage(machines.home("a").data_dir)
    assert "choose a place outside" in machines.run("a", "salvage", "homes/a/keys.jsonl", code=2)
    report = json.loads(machines.run("a", "salvage", "keys.jsonl", "--json"))
    assert (report["keys"], report["keys_in_doubt"]) == (2, ["before"])
    leave, restore = commands(" ".join(report["next_steps"]))
    run(capsys, *leave[1:], "--yes")
    run(capsys, *restore[1:], "--background")
    machines.run("a", "put", "new", "value")
    assert machines.run("a", "get", "after").strip() == "kept"
    (aside,) = Path("homes").glob("a.aside-*")
    (restore,) = commands(run(capsys, "salvage", "again.jsonl", "--data-dir", str(aside)))
    run(capsys, *leave[1:], "--yes")
    machines.run("a", *restore[1:], "--background")
    assert machines.home("a").data_dir.exists()
    assert machines.run("a", "get", "after").strip() == "kept"


@pytest.mark.slow
def test_the_steps_bring_a_local_cluster_back(capsys, monkeypatch) -> None:
    monkeypatch.setenv("DATA_DIR", "cluster")
    try:
        run(capsys, "start", "--follower-count", "0", "--port", str(free_ports(1)[0]))
        run(capsys, "put", "color", "blue")
        stop, move, restore = commands(run(capsys, "salvage", "keys.jsonl"))
        run(capsys, *stop[1:])
        subprocess.run(move, check=True)
        run(capsys, *restore[1:])
        assert run(capsys, "get", "color").strip() == "blue"
    finally:
        run(capsys, "stop")


def test_commits_that_an_accepted_loss_has_dropped_are_found_in_the_copy(capsys) -> None:
    _, files, _ = stored([*MANY[:50], [], *MANY[50:]])
    files[WAL] = overwritten(files[WAL], 20 * 4096, bytes(4096))
    (data_dir := Path("node")).mkdir()
    for name, content in files.items():
        (data_dir / name).write_bytes(content)
    accept(data_dir)
    hint = re.search(r"try (--data-dir .*)\.", run(capsys, "salvage", "first", "--data-dir", "node"))
    report = json.loads(run(capsys, "salvage", "second", *shlex.split(hint[1]), "--json"))
    assert (report["keys"], report["keys_in_doubt"]) == (100, [])


def test_a_node_that_started_empty_points_to_its_damaged_files(capsys) -> None:
    _, files, _ = stored(MANY)
    with closing(Store(Path("my node"))) as store:
        store.load()
    (copy := Path("my node/damaged")).mkdir()
    for name, content in files.items():
        (copy / name).write_bytes(content)
    hint = re.search(r"give (--data-dir .*)\.", run(capsys, "salvage", "saved", "--data-dir", "my node", code=2))
    assert json.loads(run(capsys, "salvage", "saved", *shlex.split(hint[1]), "--json"))["keys"] == 100


def test_the_copy_of_an_earlier_damage_is_named_but_never_passes_for_the_store(capsys) -> None:
    _, files, _ = stored(MANY)
    for directory in (data_dir := Path("node"), data_dir / "damaged"):
        directory.mkdir()
        for name, content in files.items():
            (directory / name).write_bytes(content)
    with closing(Store(data_dir)) as store:
        store.load()
    assert "may have more" in run(capsys, "salvage", "first", "--data-dir", "node")
    (data_dir / DATABASE).unlink()
    hint = re.search(r"give (--data-dir .*)\.", run(capsys, "salvage", "second", "--data-dir", "node", code=2))
    text = run(capsys, "salvage", "second", *shlex.split(hint[1]))
    assert "lack any write that it has taken since" in text
    assert str(Path("node.restored").absolute()) in commands(text)[0]


def test_refusals_write_nothing(capsys, tmp_path: Path) -> None:
    unpack("323a153", "cluster", tmp_path / "old")
    shutil.copytree("old/leader", "copy")
    Path("empty").mkdir()
    Path("nightly").write_text("earlier")
    before = sorted(tmp_path.rglob("*"))
    for file, data_dir, code, message in [
        ("new", "old", 2, "several stores"),
        ("new", "missing", 2, "no directory"),
        ("new", "empty", 2, "No row"),
        ("-", "copy", 2, "must name a new file"),
        ("copy/new", "copy", 2, "must stay as it is"),
        ("nightly", "copy", 1, "choose another name"),
        ("missing/new", "copy", 1, "cannot be written"),
    ]:
        assert message in run(capsys, "salvage", file, "--data-dir", data_dir, code=code)
    assert sorted(tmp_path.rglob("*")) == before
    assert "one of 3 members" in run(capsys, "salvage", "new", "--data-dir", "copy")
