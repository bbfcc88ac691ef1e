"""The benchmarks of HTTP requests and of the proxy, beside another commit and HAProxy."""

import re
import shutil
import subprocess
import sys

import psutil
import pytest

from bench import http_cost
from bench.commit.systems import running_retinue
from bench.harness.running import CHECKOUT
from bench.load.generator import build
from bench.systems.contract import HOST, Tools, Work
from bench.systems.haproxy import DIRECT, HAPROXY, PROXY, BothProxies, installed_haproxy
from retinue import Client
from retinue.errors import ClusterError
from retinue.plumbing import processes

pytestmark = pytest.mark.skipif(
    sys.platform != "linux" or not shutil.which("cc"), reason="these benchmarks need Linux and a C compiler"
)


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_each_load_has_a_row_for_each_source_and_a_ratio_to_the_first():
    options = "--starts", "1", "--rounds", "1", "--seconds", "0.5", "--clients", "4"
    printed = subprocess.check_output([sys.executable, CHECKOUT / "bench/http_cost.py", "HEAD", *options], text=True)
    rows = re.findall(r"^ (\S.*?) +4 +(HEAD|this checkout) +[\d,]+ +[\d.]+ *(.*)$", printed, re.MULTILINE)
    assert [(title, source, bool(ratios)) for title, source, ratios in rows] == [
        (requests.title, source, source != "HEAD")
        for requests in http_cost.LOADS.values()
        for source in ("HEAD", "this checkout")
    ]


@pytest.mark.slow
def test_six_nodes_have_write_quorum_3(tmp_path):
    with (
        running_retinue("six", CHECKOUT / "src", tmp_path, {}, has_proxy=False, nodes=http_cost.NODES) as cluster,
        Client(f"{HOST}:{cluster.http_port}") as client,
    ):
        assert (len(cluster.pids), client.put("key", "value").required_quorum) == (6, 3)


def test_a_source_without_the_package_is_refused(tmp_path, capsys):
    with pytest.raises(SystemExit, match="2"):
        http_cost.main(["--source", str(tmp_path)])
    assert "has no package retinue" in capsys.readouterr().err


@pytest.mark.skipif(installed_haproxy() is None, reason="HAProxy is not installed")
def test_each_route_finds_the_keys_and_only_one_needs_haproxy(tmp_path):
    def read(route):
        result = system.work(Work(what="read", connections=1, seconds=1, warm_up=0, route=route))
        assert (result.count > 0, result.errors) == (True, {})

    with BothProxies(Tools(build(tmp_path), tmp_path, tmp_path)) as system:
        read(HAPROXY)
        processes.terminate([psutil.Process(system.process_ids()[-1])], timeout_s=10)
        read(PROXY)
        read(DIRECT)
        with pytest.raises(ClusterError, match="cannot connect"):
            read(HAPROXY)
