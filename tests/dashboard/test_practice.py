"""The practice cluster: its rounds, its end, and its separation from the user's cluster."""

import asyncio
import signal
import tempfile
from concurrent.futures import ThreadPoolExecutor

import psutil
import pytest

from retinue.cluster.local.cluster import Cluster
from retinue.dashboard.practice import Practice
from retinue.errors import ClusterError, NotFound
from retinue.plumbing import processes
from retinue.plumbing.ports import free_ports
from retinue.server.feed.canvas import PAINTED
from tests.dashboard.conftest import Live, begin_practice, unchanging_facts
from tests.dashboard.test_process import dashboard, start_apart
from tests.dashboard.watching import states
from tests.waiting import in_loop, wait_until


def test_a_round_begins_on_whole_nodes_and_nothing_of_it_reaches_the_users_cluster(live, practice):
    before = unchanging_facts(live.cluster)
    with practice.watching() as page:
        practice("PUT", "/kv/color", {"value": "blue"}).checked()
        practice("PATCH", "/config", {"write_quorum": 1, "max_delay_ms": 50}).checked()
        practice("PUT", "/load", {"writes_per_second": 500}).checked()
        page.until(lambda tick: tick["tally"]["acknowledged"] > 50)
        for name, action in ("follower1", "cut"), ("follower2", "wipe"), ("follower3", "pause"), ("leader", "kill"):
            practice.action(name, action)
        with live.begin_practice() as second, second.watching() as next_page:
            tick = next_page.until(lambda tick: sum(node["counts"] for node in tick["nodes"]) == 5)
            assert (tick["leader"], tick["load"], set(states(tick).values())) == ("leader", 0, {"up"})
            assert (tick["config"]["write_quorum"], tick["config"]["max_delay_ms"]) == (3, 0)
            assert {item["key"] for item in second("GET", "/kv?limit=1000").json_object["items"]} == set(PAINTED)
        assert all(page), "the stream of the first round ends"
    assert practice("POST", "/nodes/leader/kill").status == 404
    assert unchanging_facts(live.cluster) == before


def test_of_rounds_that_begin_together_one_is_left(live):
    with ThreadPoolExecutor(2) as threads:
        paths = list(threads.map(lambda _: begin_practice(live.record.port, live.record.token), range(2)))
    assert sorted(live("GET", f"{path}/status").status for path in paths) == [200, 404]


def test_the_users_cluster_gets_no_load(live):
    refusal = live("PUT", "/load", {"writes_per_second": 1})
    assert refusal.status == 403
    assert "POST /practice" in refusal.json_object["detail"]


@pytest.mark.parametrize("number", [signal.SIGKILL, pytest.param(signal.SIGTERM, marks=pytest.mark.slow)])
def test_no_practice_node_outlives_the_dashboard(tmp_path, monkeypatch, number):
    temporary = tmp_path / "temporary"
    temporary.mkdir()
    with Cluster(tmp_path / "own", free_ports(1)) as cluster:
        monkeypatch.setenv("TMPDIR", str(temporary))
        live = Live(cluster, start_apart(cluster.data_dir))
        server = psutil.Process(live.record.pid)
        assert server.children() == [], "nothing runs before the first story"
        with live.begin_practice() as practice:
            practice.action("follower1", "pause")
        live.close()
        started = server.children(recursive=True)
        assert len(started) >= 6
        server.send_signal(number)
        wait_until(lambda: not any(map(processes.alive, [server, *started])), "all processes have ended")
        assert list(temporary.iterdir()) == []
        assert cluster.running("leader")


@in_loop
async def test_an_idle_cluster_is_deleted_and_a_reset_leaves_no_old_data(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    practice = Practice("http://127.0.0.1")
    try:
        await (await practice.reset()).shown.perform("follower1", "wipe", {})
        second = await practice.reset()
        assert list(tmp_path.glob("*/*.aside-*")) == []
        deleting = asyncio.create_task(practice.delete_when_idle(0))
        await asyncio.to_thread(wait_until, lambda: not any(tmp_path.iterdir()), "the cluster is deleted")
        deleting.cancel()
        with pytest.raises(NotFound):
            practice.find(second.path)
    finally:
        await practice.close()


@in_loop
async def test_a_directory_that_is_unusable_or_too_small_is_named_as_the_cause(tmp_path, monkeypatch):
    practice = Practice("http://127.0.0.1")
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
    with pytest.raises(ClusterError, match=r"no usable directory.*TMPDIR"):
        await practice.reset()
    monkeypatch.setattr(tempfile, "tempdir", "/proc")
    with pytest.raises(ClusterError, match=r"MiB of free space in /proc.*TMPDIR"):
        await practice.reset()


@pytest.mark.slow
def test_a_stop_waits_for_the_practice_nodes_that_are_starting(tmp_path, capfd):
    silent, own = free_ports(2)
    with ThreadPoolExecutor(1) as thread:
        with dashboard("--url", f"127.0.0.1:{silent}", "--port", str(own), TMPDIR=str(tmp_path)) as (port, token):
            beginning = thread.submit(begin_practice, port, token)
            wait_until(lambda: any(tmp_path.glob("*/leader.log")), "the first node was started")
        assert beginning.result().startswith("/practice/")
    assert list(tmp_path.iterdir()) == []
    assert "Traceback" not in capfd.readouterr().err
