"""The main job with the lowest and with the newest versions of the dependencies that pyproject.toml allows."""

import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
import redis

from retinue.client.cluster_url import parse_cluster_url
from retinue.plumbing.ports import free_ports
from retinue.plumbing.settings import RESP_PORT_OFFSET
from tests.platforms.test_installing import ROOT, run

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]


def lower_bounds() -> list[str]:
    dependencies = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    return [f"{found[1]}=={found[2]}" for each in dependencies if (found := re.match(r"([\w-]+)>=([\d.]+)", each))]


@pytest.mark.parametrize("versions", ["lowest", "newest"])
def test_the_main_job(tmp_path: Path, versions: str) -> None:
    if versions == "lowest" and sys.version_info >= (3, 15):
        pytest.skip("needs Python 3.14, because the lowest versions have no builds for a later one")
    run(sys.executable, "-m", "venv", tmp_path / "venv")
    wanted = [ROOT, *lower_bounds()] if versions == "lowest" else [f"{ROOT}[lab]"]
    run(tmp_path / "venv/bin/pip", "install", "--quiet", *wanted)
    ports = {name: free_ports(1)[0] for name in "abc"}

    def retinue(name: str, *words: object) -> str:
        variables = {"PATH": os.environ["PATH"], "HOME": str(tmp_path), "RETINUE_HOME": str(tmp_path / name)}
        command = [tmp_path / "venv/bin/retinue", *map(str, words)]
        done = subprocess.run(command, cwd=tmp_path, env=variables, text=True, capture_output=True, check=False)
        assert done.returncode == 0 or words == ("stop",), done.stdout + done.stderr
        return done.stdout.strip()

    def create(name: str, *words: str) -> str:
        return retinue(name, *words, "--name", name, "--address", "127.0.0.1", "--port", ports[name], "--background")

    try:
        line = create("a", "init")
        create("b", "join", line), create("c", "join", line)
        retinue("b", "put", "color", "blue")
        assert retinue("c", "get", "color") == "blue"
        url = retinue("a", "token", "create", "--role", "write", "--name", "app").removeprefix("RETINUE_URL=")
        access = {"password": parse_cluster_url(url).token, "ssl": True, "ssl_ca_certs": tmp_path / "a/ca.pem"}
        with redis.Redis("127.0.0.1", ports["a"] - RESP_PORT_OFFSET, **access) as client:
            assert client.eval("return redis.call('append', KEYS[1], '!')", 1, "color") == 5
        retinue("a", "backup", "all.jsonl.gz")
        assert "3 of 3 nodes" in retinue("b", "doctor", "--wait", "60")
    finally:
        for name in ports:
            retinue(name, "stop")
    if versions == "newest":  # The laboratory's packages have no lower bounds.
        retinue("none", "lab", "quorum", "--followers=2", "--writes=20", "--max-delay-ms=5", "--out=runs")
        assert list(tmp_path.glob("runs/*/*.png"))
