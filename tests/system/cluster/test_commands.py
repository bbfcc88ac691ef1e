"""The subcommands against a real cluster."""

import json
import os
import socket
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from retinue import cli
from retinue.cluster.local.cluster import Cluster

Capture = pytest.CaptureFixture[str]


def run(cluster: Cluster, capfd: Capture, *arguments: str, node: str = "leader") -> tuple[int, str]:
    code = cli.main([*arguments, "--url", cluster.url(node)])
    return code, capfd.readouterr().out


def test_put_get_delete_through_any_node(cluster: Cluster, capfd: Capture, tmp_path: Path) -> None:
    key = "a/b c \u00e9 ..\U0001f600"
    code, output = run(cluster, capfd, "put", key, "blue", "--json", node="follower2")
    assert code == 0
    receipt = json.loads(output)
    assert (receipt["outcome"], receipt["key"], receipt["acks"] >= 3) == ("committed", key, True)
    newer = ("--min-version", receipt["session"])
    assert run(cluster, capfd, "get", key, *newer, node="follower4") == (0, "blue")
    assert run(cluster, capfd, "put", key, "red", "--if-absent")[0] == 1
    assert run(cluster, capfd, "put", key, "red", "--if-version", str(receipt["version"]), "--w", "all")[0] == 0
    assert run(cluster, capfd, "get", key, "--read", "strong") == (0, "red")
    assert run(cluster, capfd, "delete", key, node="follower1")[0] == 0
    assert run(cluster, capfd, "delete", key)[0] == 3
    assert run(cluster, capfd, "get", key)[0] == 3
    content = bytes(range(256))
    (tmp_path / "value").write_bytes(content)
    assert run(cluster, capfd, "put", "bytes", "--file", str(tmp_path / "value"))[0] == 0
    found = json.loads(run(cluster, capfd, "get", "bytes", "--json")[1])
    assert found["encoding"] == "base64"


def test_the_running_local_cluster_is_the_default_address(
    cluster: Cluster, capfd: Capture, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("DATA_DIR", str(cluster.data_dir))
    assert cli.main(["put", "found", "1"]) == 0
    assert cli.main(["status", "--json"]) == 0
    assert cli.main(["verify"]) == 0
    cluster.kill("leader")
    capfd.readouterr()
    assert cli.main(["get", "found", "--read", "local"]) == 0
    assert capfd.readouterr().out == "1"
    cluster.start()


def test_node_files_are_private_to_their_user(cluster: Cluster) -> None:
    files = [cluster.data_dir, *cluster.data_dir.rglob("*")]
    assert len([file for file in files if file.name == "retinue.db"]) == 6
    assert [file for file in files if file.stat().st_mode & 0o077] == []


def test_a_leader_whose_port_is_in_use_reports_it_and_exits(cluster: Cluster) -> None:
    """The followers are running, so the leader is connecting to them when it fails."""
    cluster.kill("leader")
    port = cluster.ports[0]
    environment = os.environ | {
        "PORT": str(port),
        "FOLLOWERS": ",".join(cluster.url(name) for name in cluster.names[1:]),
        "DATA_DIR": str(cluster.node_dir("leader")),
        "RETINUE_RESP": "true",
    }
    for name, number in (("port", port), ("peer_port", port + 1000), ("resp_port", port - 1600)):
        with closing(socket.create_server(("127.0.0.1", number))):
            command = [sys.executable, "-m", "retinue", "serve"]
            done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60, check=False)
        assert done.returncode == 2, done.stderr
        assert f"retinue: {name}={number}" in done.stderr.splitlines()[-1]
    cluster.start()


def test_scan_finds_every_key_in_order(cluster: Cluster, capfd: Capture) -> None:
    writes = [{"key": f"scan/{number:04}", "value": number} for number in range(900)]
    for _ in range(2):
        cluster.request("leader", "POST", "/batch", {"writes": writes}, timeout_s=10).checked()
        writes = [{"key": f"scan/{number:04}", "value": number} for number in range(900, 1500)]
    code, output = run(cluster, capfd, "scan", "scan/")
    assert code == 0
    assert output.splitlines() == [f"scan/{number:04}\t{number}" for number in range(1500)]
    page = json.loads(run(cluster, capfd, "scan", "scan/", "--after", "scan/0100", "--limit", "2", "--json")[1])
    assert [item["key"] for item in page["items"]] == ["scan/0101", "scan/0102"]


def test_status_config_and_promotion(cluster: Cluster, capfd: Capture) -> None:
    code, output = run(cluster, capfd, "status")
    assert (code, "follower5" in output) == (0, True)
    for setting, code in (("write_quorum=2", 0), ("write_quorum=9", 2), ("colour=red", 2)):
        assert run(cluster, capfd, "config", setting)[0] == code
    assert json.loads(run(cluster, capfd, "config", "--json")[1])["write_quorum"] == 2
    assert run(cluster, capfd, "config", "write_quorum=3")[0] == 0
    for name in ("follower3", "leader"):
        assert run(cluster, capfd, "promote", node=name)[0] == 0
        assert json.loads(run(cluster, capfd, "status", "--json", node=name)[1])["role"] == "leader"
    cluster.wait_healthy()
