"""Nodes, the local cluster and the laboratory without what only Linux has."""

import json
import resource
import sqlite3
from contextlib import closing
from pathlib import Path

import psutil
import pytest
import redis

from retinue import Client
from retinue.node.storage.directory import configure
from retinue.plumbing.settings import RESP_PORT_OFFSET
from tests.platforms.systems import System
from tests.serving import ports_in_a_row


@pytest.fixture
def macos(tmp_path: Path) -> System:
    return System("macos", tmp_path)


def test_a_cluster_from_start_to_stop(macos: System, tmp_path: Path) -> None:
    port = ports_in_a_row(2)
    options = ("--follower-count=1", "--write-quorum=1", "--min-delay-ms=30", "--max-delay-ms=40")
    try:
        macos.retinue("start", f"--port={port}", *options, "--max-connections=6000")
        status = json.loads(macos.retinue("nodes", "--json").stdout)
        assert [node["healthy"] for node in status["nodes"]] == [True, True]
        running = [psutil.Process(found["pid"]) for found in (*status["nodes"], status["dashboard"], status["proxy"])]
        hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        assert running[0].rlimit(psutil.RLIMIT_NOFILE)[0] == min(10_240, hard), "as many as the system allows"

        with Client(f"http://127.0.0.1:{port}") as client:
            receipt = client.put("color", "blue")
        assert receipt.acks == 1
        assert receipt.answer["total_time_ms"] >= 30, "the delay is never cut short"
        with redis.Redis("127.0.0.1", port - RESP_PORT_OFFSET) as connection:
            assert connection.get("color") == b"blue"
            info = connection.info()
        with redis.from_url(status["proxy"]["url"]) as connection:
            assert connection.get("color") == b"blue"
        assert 0 < info["used_memory"] <= info["used_memory_peak"] < 4 * info["used_memory"]
        assert info["maxmemory"] > 0
        assert json.loads((tmp_path / ".retinue" / "leader" / "lock").read_text())["boot"] == "0B00-7ED"
    finally:
        stopped = macos.retinue("stop").stdout
    assert stopped == "Stopped leader, follower1, the dashboard, the proxy.\n"
    assert not any(process.is_running() and process.status() != psutil.STATUS_ZOMBIE for process in running)
    assert not any("Traceback" in log.read_text() for log in (tmp_path / ".retinue").glob("*.log"))


@pytest.mark.slow
def test_an_experiment(macos: System, tmp_path: Path) -> None:
    macos.retinue("lab", "quorum", "--followers=1", "--quorums=1", "--writes=10", "--max-delay-ms=5", "--out=runs")
    (results,) = (tmp_path / "runs").glob("*/results.json")
    host = json.loads(results.read_text())["host"]
    assert (host["cpu"], host["kernel"].split()[0]) == ("Apple M1", "Darwin")
    assert host["cores"] >= 1


TIMER = """
import asyncio, random, time, uvloop
from retinue.node.links.delays import DeadlineTimer

async def main():
    fired, done = [], asyncio.Event()
    def on_due(deadlines_s):
        fired.extend((at_s, time.monotonic()) for at_s in deadlines_s)
        if len(timer) == 1:
            done.set()
    timer = DeadlineTimer(asyncio.get_running_loop(), on_due)
    begin_s = time.monotonic()
    deadlines_s = [begin_s + random.uniform(-0.01, 0.1) for _ in range(300)]
    for at_s in [begin_s + 600, *deadlines_s]:
        timer.schedule([(at_s, at_s)])
    await done.wait()
    timer.close()
    assert [at_s for at_s, _ in fired] == sorted(deadlines_s)
    assert all(at_s <= fired_s for at_s, fired_s in fired)

uvloop.run(main())
"""


def test_without_timerfd_items_fire_in_order_and_never_early(macos: System) -> None:
    assert macos.python("-c", TIMER).stderr == ""


KEEPER = """
import os, pathlib
from retinue.plumbing import processes

folder = pathlib.Path("data")
folder.mkdir()
keeper = processes.Keeper(folder, "TERM")
slow = "trap 'sleep 0.3; ls data > seen; exit' TERM; touch data/ready; while :; do sleep 0.05; done"
keeper.keep(processes.spawn(["/bin/sh", "-c", slow], os.environ, folder / "log"))
while not (folder / "ready").exists():
    os.sched_yield()
keeper.end()
"""


def test_a_keeper_removes_the_folder_only_after_its_processes_have_exited(macos: System, tmp_path: Path) -> None:
    macos.python("-c", KEEPER)
    assert (tmp_path / "seen").read_text().split() == ["log", "ready"]
    assert not (tmp_path / "data").exists()


def test_syncs_flush_the_cache_of_the_drive(tmp_path: Path) -> None:
    with closing(sqlite3.connect(tmp_path / "db")) as db:
        configure(db, "db", "FULL")
        assert [db.execute(f"PRAGMA {name}").fetchone() for name in ("fullfsync", "checkpoint_fullfsync")] == [(1,)] * 2


ROTATION = """
import fcntl, os, pathlib
from retinue.plumbing.tls import secret_files

def flush(descriptor, command):
    assert command == fcntl.F_FULLFSYNC
    print(*(path.name for path in (folder, *folder.iterdir()) if os.path.samestat(path.stat(), os.fstat(descriptor))))

fcntl.F_FULLFSYNC, fcntl.fcntl = 51, flush
folder = pathlib.Path("home")
folder.mkdir()
secret_files.save(folder / "secret", b"new", secret_files.Rotation(b"old", b"new", {}))
"""


def test_a_rotation_flushes_each_file_and_then_its_directory(macos: System) -> None:
    assert macos.python("-c", ROTATION).stdout.split() == [".secret.rotation.new", "home", ".secret.new", "home"]
