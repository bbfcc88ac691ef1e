"""`retinue backup` and `retinue restore`, with real processes."""

import gzip
import itertools
import json
import os
import shutil
import subprocess
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from retinue import Client
from retinue.cli import main
from retinue.cluster.local.cluster import Cluster
from retinue.core.entries import Row
from retinue.errors import ConditionFailed, NoQuorum, NotServing
from retinue.plumbing.processes import RETINUE
from retinue.server.backup.format import Encoder
from retinue.server.backup.saving import save
from tests.serving import ports_in_a_row
from tests.waiting import wait_until

VALUES = {"number": 220, "digits": "220", "object": {"a": [None, 1.5]}, "bytes": b"\xff\0", "empty": ""}
GAUGE = "retinue_last_backup_timestamp_seconds"


@pytest.fixture
def run(capsys):
    """Runs a subcommand, and returns its JSON."""

    def run(*arguments: str, code: int = 0) -> dict:
        capsys.readouterr()
        assert main([*arguments, "--json"]) == code, capsys.readouterr()
        return json.loads(capsys.readouterr().out)

    return run


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch) -> Iterator[Cluster]:
    """The local cluster of the current directory. It has three nodes, and is not started."""
    port = ports_in_a_row(3)
    monkeypatch.chdir(tmp_path)
    for name, text in {"DATA_DIR": "data", "PORT": str(port), "FOLLOWER_COUNT": "2", "WRITE_QUORUM": "1"}.items():
        monkeypatch.setenv(name, text)
    yield Cluster(tmp_path / "data", range(port, port + 3), {"write_quorum": "1"})
    assert main(["stop"]) == 0


def last_backup_s(cluster: Cluster) -> float:
    lines = cluster.request("leader", "GET", "/metrics").body.decode().splitlines()
    return next(float(line.split()[1]) for line in lines if line.startswith(GAUGE))


def backup_under_load(run, client: Client) -> tuple[dict, int]:
    """Back up while batches give 20 keys one rising number. Returns the result and the last number before it began."""
    acknowledged, done = [], threading.Event()

    def write() -> None:
        for number in itertools.takewhile(lambda _: not done.is_set(), itertools.count()):
            client.batch({f"batch/{index}": number for index in range(20)})
            acknowledged.append(number)

    with ThreadPoolExecutor(1) as pool:
        load = pool.submit(write)
        try:
            wait_until(lambda: len(acknowledged) > 5)
            before = acknowledged[-1]
            return run("backup", "shop.jsonl.gz"), before
        finally:
            done.set()
            load.result()


@pytest.mark.main
def test_backup_under_load_delete_everything_restore(cluster: Cluster, run) -> None:
    file = Path("shop.jsonl.gz")
    cluster.start()
    with Client([*map(cluster.url, cluster.names)]) as client:
        for start in range(0, 20_000, 1000):  # Enough for a table in shards, and a stream of many chunks.
            client.batch({f"many/{index}": index for index in range(start, start + 1000)})
        client.batch(VALUES, ttl=3600)
        expires_ms = client.get("number").expires_ms
        assert last_backup_s(cluster) == 0
        saved, acknowledged = backup_under_load(run, client)
        old = client.put("late", 1)
        assert last_backup_s(cluster) == saved["taken_ms"] / 1000
        assert file.stat().st_mode & 0o777 == 0o600
        assert "never overwrites" in run("restore", file.name, code=2)["detail"]
        cluster.stop()
        shutil.rmtree(cluster.data_dir)

        cut = file.read_bytes()[:-100]
        piped = subprocess.run([*RETINUE, "restore", "-", "--json"], input=cut, capture_output=True, check=False)
        assert (piped.returncode, "truncated" in json.loads(piped.stdout)["detail"]) == (1, True)
        restored = run("restore", file.name)
        assert restored["keys"] == saved["keys"] == 20_025
        for key, value in VALUES.items():
            found = client.get(key)
            assert (found.value, type(found.value), found.expires_ms) == (value, type(value), expires_ms)
        (number,) = {item.value for item in client.scan("batch/")}
        assert number >= acknowledged
        assert {item.key: item.value for item in client.scan("many/")} == {f"many/{i}": i for i in range(20_000)}
        assert client.get("late") is None
        assert_old_versions_are_refused(cluster, old.session, old.version)
        with pytest.raises(ConditionFailed):
            client.put("number", 0, if_version=old.version)

        cluster.kill("leader")  # The followers began blank, and now elect one of themselves.
        assert client.put("number", 221, if_version=restored["version"]).version > restored["version"] > old.version


def assert_old_versions_are_refused(cluster: Cluster, session: str, version: int) -> None:
    statuses = {
        f"/kv/number?min_version={session}": 409,
        f"/kv?min_version={session}": 409,
        f"/writes/{version}": 409,
        f"/watch?since={version}": 410,
    }
    for name in cluster.names:
        assert {path: cluster.request(name, "GET", path).status for path in statuses} == statuses


def test_without_a_quorum_only_a_stale_backup_works(cluster: Cluster, run) -> None:
    file = Path("b.jsonl")
    cluster.start()
    receipt = cluster.request("leader", "PUT", "/kv/k", {"value": 1}).json_object
    assert cluster.request("follower1", "GET", "/backup").status == 403
    assert (
        b'"key":"k"' in cluster.request("follower1", "GET", f"/backup?read=local&min_version={receipt['session']}").body
    )
    assert cluster.request("leader", "HEAD", "/backup").status == 200
    assert last_backup_s(cluster) == 0
    assert cluster.request("leader", "GET", "/kv/k?min_version=34.1163").status == 409, "a session of another cluster"
    cluster.kill("follower1")
    cluster.kill("follower2")
    earlier = Encoder().header(cluster.request("leader", "GET", "/status").json_object["cluster_id"], 1, 1, "leader")
    file.write_bytes(earlier)
    with Client(cluster.url("leader"), retry=False) as client, pytest.raises((NotServing, NoQuorum)):
        save(client, file)
    assert file.read_bytes() == earlier
    saved = run("backup", "--stale", file.name)
    assert saved["keys"] == 1
    assert sorted(each.name for each in Path().iterdir()) == [file.name, "data"]
    cluster.stop()
    cluster.start()
    assert last_backup_s(cluster) == saved["taken_ms"] / 1000


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.usefixtures("cluster")
def test_a_million_keys(run, capsys) -> None:
    """Prints the durations."""
    encoder = Encoder()
    with gzip.open(Path("made.gz"), "wb", 1) as made:
        made.write(encoder.header("c", 1, 1, "leader"))
        for start in range(0, 1_000_000, 1000):
            rows = {f"user/{i}": Row(1, 0, os.urandom(50).hex().encode()) for i in range(start, start + 1000)}
            made.write(encoder.records(rows.items()))
        made.write(encoder.trailer())
    for arguments in (("restore", "made.gz"), ("backup", "saved.gz"), ("backup", "--check", "saved.gz")):
        began_s = time.monotonic()
        assert run(*arguments)["keys"] == 1_000_000
        with capsys.disabled():
            print(f"{' '.join(arguments)}: {time.monotonic() - began_s:.1f} s")
