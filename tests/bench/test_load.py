"""The load generator of `bench/`, built here and run against a cluster of ours."""

import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from msgspec.structs import replace

from bench.load.generator import Load, build, paced_number, run
from bench.overload import MODES, Plan, measure
from bench.systems.contract import Tools
from retinue import LocalCluster
from retinue.errors import ClusterError
from retinue.plumbing.ports import free_ports
from tests.server.resp.serving import Raw

pytestmark = pytest.mark.skipif(
    not any(shutil.which(name) for name in ("cc", "gcc", "clang")), reason="there is no C compiler to build load.c with"
)


@pytest.fixture(scope="module")
def generator(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build(tmp_path_factory.mktemp("generator"))


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    """One for the module, which is cheaper than a reset for each of its tests."""
    with LocalCluster(2, memory=True) as running:
        yield running


def load(mode: str, port: int, *, pipeline: int = 1) -> Load:
    """One request for each key, however long that takes."""
    return Load(mode=mode, port=port, connections=4, seconds=60, keys=100, fill=True, pipeline=pipeline, replicas=1)


def timed(mode: str, port: int, *, pipeline: int = 1) -> Load:
    """Requests to random keys, for longer than a busy machine stalls."""
    return replace(load(mode, port, pipeline=pipeline), fill=False, seconds=1.5, warm_up=0.0)


@pytest.fixture(scope="module")
def resp_port(cluster: LocalCluster) -> int:
    return cluster.leader.redis_address[1]


def test_a_built_generator_is_built_once(generator: Path) -> None:
    written_ns = generator.stat().st_mtime_ns
    assert build(generator.parent) == generator
    assert generator.stat().st_mtime_ns == written_ns


@pytest.mark.parametrize("mode", ["http-put", "http-put-bytes", "http-post-set"])
def test_it_writes_values_of_the_configured_size_over_http(generator: Path, cluster: LocalCluster, mode: str) -> None:
    result = run(generator, load(mode, urlsplit(cluster.url).port))
    assert result.count > 0
    assert result.errors == {}
    assert 0 < result.p50_us <= result.p95_us <= result.p99_us
    stored = cluster.client().request("GET", "/kv?prefix=key:&limit=1")["items"]
    assert isinstance(stored, list)
    assert len(stored[0]["value"]) == 100


@pytest.mark.parametrize(("pipeline", "reads"), [(1, load), (16, timed)])
def test_it_fills_and_reads_over_the_redis_protocol(generator: Path, resp_port: int, pipeline: int, reads) -> None:
    filled = run(generator, load("resp-set", resp_port, pipeline=pipeline))
    assert filled.errors == {}
    assert filled.count >= 100
    reading = run(generator, reads("resp-get", resp_port, pipeline=pipeline))
    assert reading.count > 0
    assert reading.errors == {}


def test_it_counts_replies_to_wait(generator: Path, resp_port: int) -> None:
    enough = run(generator, load("resp-set-wait", resp_port))
    assert enough.count > 0
    assert enough.errors == {}


def test_refusals_are_counted_as_errors_by_kind(generator: Path, cluster: LocalCluster) -> None:
    result = run(generator, load("http-put", urlsplit(cluster.followers[0].url).port))
    assert result.count == 0
    assert list(result.errors) == ["403"]


def test_missing_keys_are_errors(generator: Path, resp_port: int) -> None:
    result = run(generator, replace(load("resp-get", resp_port), keys=1000))
    assert result.errors.get("no such key", 0) > 0


@pytest.mark.parametrize("mode", ["http-get-kv", "http-get-get"])
def test_it_reads_over_http_and_counts_each_missing_key(generator: Path, cluster: LocalCluster, mode: str) -> None:
    port = urlsplit(cluster.url).port
    run(generator, load("http-post-set", port))
    result = run(generator, replace(load(mode, port), keys=150))
    assert (result.count, result.errors) == (100, {"404": 50})


def test_errors_in_the_warm_up_count(generator: Path, cluster: LocalCluster) -> None:
    result = run(generator, replace(timed("http-put", urlsplit(cluster.followers[0].url).port), warm_up=0.1))
    assert result.errors == {"403": result.all}


def test_it_reports_the_cpu_time_of_the_given_servers(generator: Path, cluster: LocalCluster, resp_port: int) -> None:
    writes = load("resp-set", resp_port)
    assert run(generator, writes).servers_cpu_us == 0
    assert run(generator, replace(writes, server_pids=(cluster.leader.pid,))).servers_cpu_us > 0


def test_a_refused_connection_is_reported(generator: Path) -> None:
    with pytest.raises(ClusterError, match="cannot connect"):
        run(generator, load("resp-set", free_ports(1)[0]))


@pytest.mark.parametrize(
    ("mode", "replicas"),
    [
        (f"resp-{what}{wait}", replicas)
        for what in ("incr", "list", "hash", "zset")
        for wait, replicas in (("", 10**6), ("-wait", 1))
    ]
    + [("resp-push-pop", 10**6), ("resp-zincrby", 10**6)],
)
def test_a_numeric_reply_is_not_mistaken_for_a_replica_count(generator, resp_port, mode, replicas):
    counting = run(generator, replace(load(mode, resp_port), replicas=replicas))
    assert (counting.count > 0, counting.errors) == (True, {})


def test_an_open_loop_keeps_its_pace_and_reports_the_acknowledged_writes(generator: Path, resp_port: int) -> None:
    result = run(generator, replace(timed("resp-set", resp_port, pipeline=8), rate=2000.0))
    assert 0 < result.count <= result.sent <= result.offered <= 3000
    assert (len(result.acknowledged), result.errors) == (100, {})
    with closing(Raw(resp_port)) as conn:
        assert paced_number(conn("GET", f"key:{0:012}").split()[1]) >= result.acknowledged[0] > 0


@pytest.mark.slow
@pytest.mark.parametrize("protocol", MODES)
def test_an_overloaded_cluster_keeps_its_leader_and_its_writes(generator: Path, tmp_path: Path, protocol: str) -> None:
    plan = Plan(seconds=3, factor=10, connections=100, nodes=3, memory=True, keys=20_000)
    verdicts = {check.what: check.is_met for check in measure(Tools(generator, tmp_path, tmp_path), protocol, plan)}
    assert verdicts["elections"]
    assert verdicts["peak RSS"]
    assert verdicts["acknowledged writes lost"]
