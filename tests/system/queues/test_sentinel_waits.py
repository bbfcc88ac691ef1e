"""The Sentinel recipes end a wait at its own timeout, and the retries of examples/queues/store.py end too."""

import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis

from bench.queues.apps import SENTINEL, App
from tests.manual import code_blocks, marked_part
from tests.system.queues.versions import OLDER_VERSIONS

pytestmark = pytest.mark.retinue(failover_ms=400)

WAITS = [
    lambda leader, wait_s: leader.blpop("absent", wait_s),
    lambda leader, wait_s: leader.brpoplpush("absent", "absent", wait_s),
    lambda leader, wait_s: leader.blmove("absent", "absent", wait_s),
    lambda leader, wait_s: leader.bzpopmin("absent", wait_s),
    lambda leader, wait_s: leader.blmpop(wait_s, 1, "absent", direction="LEFT"),
    lambda leader, wait_s: leader.xread({"absent": "0-0"}, block=int(wait_s * 1000)),
]


@pytest.fixture
def run(retinue_cluster, monkeypatch):
    """A function that runs a recipe, and returns its names."""
    monkeypatch.setenv("RETINUE_URL", ",".join(retinue_cluster.urls))
    monkeypatch.setattr(redis.Sentinel, "discover_master", redis.Sentinel.discover_master)  # to undo the patches
    monkeypatch.setattr(redis.ConnectionPool, "reset", redis.ConnectionPool.reset)
    names = {}
    yield lambda code: exec(code, names) or names
    names["leader"].close()
    names["leader"].connection_pool.sentinel_manager.close()


@pytest.fixture
def store(run):
    """The names of store.py, with times that are a twenty-fifth of its own."""
    code = (SENTINEL.folder / "store.py").read_text()
    assert code.count('"socket_timeout": 15') == 1
    names = run(code.replace('"socket_timeout": 15', '"socket_timeout": 0.6'))
    for name in "LONGEST_WAIT_S", "RETRY_S":
        names[name] /= 25
    return names


def test_a_wait_beyond_the_timeout_of_the_socket_ends_without_a_result(store):
    def wait(command):
        began_s = time.monotonic()
        assert not command(store["leader"], 1)
        return time.monotonic() - began_s

    with ThreadPoolExecutor(len(WAITS)) as pool:
        assert min(pool.map(wait, WAITS)) >= 1


def test_waits_without_a_timeout_get_their_results_past_a_silent_leader(retinue_cluster, store):
    """They are more than the default pool allows. The last result is empty, and so is false."""
    store["RETRY_S"] = 20
    client, keys = store["leader"], [f"result{number}" for number in range(110)]
    with ThreadPoolExecutor(len(keys)) as pool:
        results = pool.map(client.brpoplpush, keys, keys)
        retinue_cluster.leader.pause()
        for key in keys:
            client.rpush(key, "" if key == keys[-1] else key)
        assert list(results) == [*map(str.encode, keys[:-1]), b""]


def test_a_wait_for_new_entries_misses_none_between_its_parts(store):
    client = store["leader"]
    client.xadd("events", {"age": "old"})
    parse_response, added = client.parse_response, []

    def add_after_an_empty_part(connection, command, **options):
        reply = parse_response(connection, command, **options)
        if command == "XREAD" and not added:
            added.append(client.xadd("events", {"age": "new"}))
        return reply

    client.parse_response = add_after_an_empty_part
    assert client.xread({"events": "$", "absent": "$"}, block=5000) == [[b"events", [(added[0], {b"age": b"new"})]]]


@pytest.mark.timeout(30)
def test_retries_end_although_each_attempt_times_out(retinue_cluster, store):
    """A hundred attempts would take longer than the test may."""
    store["leader"].ping()
    for node in retinue_cluster.nodes[1:]:
        node.kill()
    retinue_cluster.nodes[0].pause()
    with pytest.raises((redis.ConnectionError, redis.TimeoutError)):
        store["leader"].blpop("absent", 1)


def test_the_wait_of_the_manual_outlasts_the_timeout_of_its_other_commands(run):
    names = run(code_blocks(marked_part("docs/reference/redis.md", "sentinel"), "python")[0])
    assert names["wait_for_job"](1.2) is None
    names["leader"].rpush("jobs", "first")
    assert names["wait_for_job"](1.2) == (b"jobs", b"first")


WAIT_FOR_NO_WORKER = {
    "rq": "from rq_app import enqueue; print(enqueue('a').latest_result(16))",
    "dramatiq": """
import dramatiq_app, dramatiq.results
try:
    dramatiq_app.enqueue("a").get_result(block=True, timeout=16_000)
except dramatiq.results.ResultTimeout:
    print(None)
""",
}


@pytest.mark.slow
@pytest.mark.parametrize("packages", ["redis8", *OLDER_VERSIONS], indirect=True)
def test_the_libraries_stop_waiting_for_a_result_of_no_worker(retinue_cluster, tmp_path, packages):
    def wait(library):
        app = App(library, ",".join(retinue_cluster.urls), tmp_path / library, packages)
        command = [sys.executable, "-c", WAIT_FOR_NO_WORKER[library]]
        return subprocess.check_output(command, env=app.environment, timeout=35)

    with ThreadPoolExecutor() as pool:
        assert list(pool.map(wait, WAIT_FOR_NO_WORKER)) == [b"None\n"] * 2
