"""The first consumer group in a cluster with real processes of the last release that has none."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import redis

from retinue.cli import main
from retinue.errors import ClusterError
from retinue.settings import RESP_PORT_OFFSET
from tests.clusters import RecordedCluster
from tests.releases.recorded import source_of
from tests.releases.test_collections import cluster, downgrade, settle  # noqa: F401
from tests.system.cluster.verification import status

# ruff: noqa: F811

pytestmark = pytest.mark.parametrize("release", ["e0c6d4e"])


def test_nodes_and_backups_go_back_until_the_first_group(
    cluster: RecordedCluster, release: str, tmp_path: Path
) -> None:
    def restore_with_old_release(origin: str, *options: str) -> subprocess.CompletedProcess[str]:
        folder = tmp_path / f"restored{len([*tmp_path.iterdir()])}"
        command = [sys.executable, "-Pm", "retinue", "restore", origin, "--for-serve", f"--data-dir={folder}", *options]
        variables = os.environ | {"PYTHONPATH": str(source_of(release))}
        return subprocess.run(command, env=variables, capture_output=True, text=True, check=False)

    def backup() -> int:
        assert main(["backup", str(file), "--url", cluster.url("leader")]) == 0
        return json.loads(file.read_bytes().partition(b"\n")[0])["format_version"]

    file = tmp_path / "saved.jsonl"
    cluster.start(["leader", "follower1"])
    with cluster.old_release():
        cluster.start(["follower2"])
    settle(cluster)
    cluster.redis("leader", "XADD", "jobs", "1-1", "f", "v")
    with pytest.raises(redis.ResponseError, match=r"consumer group.*Upgrade and start follower2,"):
        cluster.redis("leader", "XGROUP", "CREATE", "jobs", "g", 0)
    cluster.redis("leader", "XADD", "jobs", "1-2", "f", "v")
    settle(cluster)
    assert cluster.redis("follower2", "XLEN", "jobs") == 2

    cluster.restart("follower2")
    settle(cluster)
    cluster.redis("leader", "XADD", "jobs", "1-3", "f", "v")
    downgrade(cluster, "follower1")
    settle(cluster)
    assert cluster.redis("follower1", "XLEN", "jobs") == 3
    assert {status(cluster, name)["store_format"] for name in cluster.names} == {6}
    assert (backup(), restore_with_old_release(str(file)).returncode) == (2, 0)

    cluster.restart("follower1")
    settle(cluster)
    assert cluster.redis("leader", "XGROUP", "CREATE", "jobs", "g", 0)
    settle(cluster)
    with pytest.raises(ClusterError, match="has format 9 and this release reads formats 3 to 8"):
        downgrade(cluster, "follower2")
    assert backup() == 4
    assert "has backup format 4, and this release reads" in " ".join(restore_with_old_release(str(file)).stderr.split())
    url = f"redis://127.0.0.1:{cluster.ports[0] - RESP_PORT_OFFSET}"
    assert json.loads(restore_with_old_release(url, "--skip-unsupported", "--json").stdout)["keys"] == 2
