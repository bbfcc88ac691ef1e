"""The integration test of the exercise: one leader and five followers, as real processes, over plain HTTP.

On a cluster of its own, on the cluster of docker-compose.yml, or with any Python that has pytest on a running cluster:

    ./run.sh test tests/test_integration.py
    docker compose run --rm test
    python tests/test_integration.py --url http://127.0.0.1:8000

Replication is semi-synchronous: the leader responds once a quorum of followers has a write, and the others get it
later. So the tests read from the leader at once, but wait for the followers.

A running cluster keeps its keys and settings. The test of the missed quorum stalls all its writes for a moment.
"""

import json
import os
import signal
import sys
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from http.client import HTTPException
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import ProxyHandler, Request, build_opener

import pytest

pytestmark = pytest.mark.main

WAIT_S = 20
WITHOUT_PROXY = build_opener(ProxyHandler({}))


def http(method, url, body=None, timeout_s=60):
    """Send one request, and return the status and the JSON body of the response."""
    data = None if body is None else json.dumps(body).encode()
    request = Request(url, data, {"Content-Type": "application/json"}, method=method)
    try:
        response = WITHOUT_PROXY.open(request, timeout=timeout_s)
    except HTTPError as error:
        response = error
    with response:
        return response.status, json.load(response)


def get(url, timeout_s=60):
    status, body = http("GET", url, timeout_s=timeout_s)
    assert status == 200, body
    return body


def write(node, key, value):
    status, receipt = http("POST", f"{node}/set", {"key": key, "value": value})
    assert status == 200, receipt
    return receipt


def read(node, key):
    """The value in this node's own replica, or None."""
    status, body = http("GET", f"{node}/get/{key}")
    return None if status == 404 else body["value"]


def replica(node, prefix):
    """The value and the version of each key of this node that begins with the prefix."""
    return {key: row for key, row in get(f"{node}/dump").items() if key.startswith(prefix)}


def wait_until(condition, what):
    """Poll until the condition gives a true value, and return that value."""
    deadline_s = time.monotonic() + WAIT_S
    while not (value := condition()):
        assert time.monotonic() < deadline_s, f"not within {WAIT_S} s: {what}"
        time.sleep(0.02)
    return value


def wait_for_value(nodes, key, value):
    wait_until(lambda: all(read(node, key) == value for node in nodes), f"{key} is {value!r} on {nodes}")


# --- the tests ---


def test_one_leader_and_five_followers_are_healthy(leader, followers):
    assert len(followers) == 5, "Five followers must run, and none may be cut off or held back."
    health = [get(f"{node}/health") for node in (leader, *followers)]
    assert [each["status"] for each in health] == ["healthy"] * 6
    assert [each["role"] for each in health] == ["leader"] + ["follower"] * 5


def test_a_write_is_confirmed_by_the_quorum_and_read_on_every_node(leader, followers, quorum, key):
    receipt = write(leader, key, "blue")
    assert (receipt["status"], receipt["message"], receipt["outcome"]) == ("success", "Write successful", "committed")
    assert receipt["replicated_to"] == receipt["acks"] >= receipt["required_quorum"] == quorum
    assert [read(follower, key) for follower in followers].count("blue") >= quorum

    found = get(f"{leader}/get/{key}")
    assert found.items() >= {"status": "success", "key": key, "value": "blue", "version": receipt["version"]}.items()
    wait_for_value(followers, key, "blue")


def test_a_later_write_replaces_the_value(leader, followers, key):
    first = write(leader, key, "blue")
    second = write(leader, key, "green")
    assert second["version"] > first["version"]
    assert read(leader, key) == "green"
    wait_for_value(followers, key, "green")


def test_a_delete_reaches_every_node(leader, followers, key):
    write(leader, key, "blue")
    wait_for_value(followers, key, "blue")

    status, receipt = http("DELETE", f"{leader}/delete/{key}")
    assert (status, receipt["status"], receipt["message"]) == (200, "deleted", "Delete successful")
    for status, problem in (http("GET", f"{leader}/get/{key}"), http("DELETE", f"{leader}/delete/{key}")):
        assert status == 404
        assert problem["error"]
    wait_for_value(followers, key, None)


def test_a_follower_refuses_writes_and_names_the_leader(leader, followers, key):
    advertised = get(f"{leader}/status")["leader_url"]
    for method, path, body in (
        ("POST", "/set", {"key": key, "value": 1}),
        ("POST", "/write", {"key": key, "value": 1}),
        ("POST", "/batch", {"writes": [{"key": key, "value": 1}]}),
        ("PUT", f"/kv/{key}", {"value": 1}),
        ("PUT", f"/kv/{key}?w=2", {"value": 1}),
        ("DELETE", f"/kv/{key}", None),
        ("DELETE", f"/delete/{key}", None),
    ):
        status, problem = http(method, followers[0] + path, body)
        assert status == 403, (method, path)
        assert (problem["leader"], problem["outcome"], problem["acks"]) == (advertised, "not_written", 0)
        assert read(followers[0], key) is None


def test_of_concurrent_writes_the_highest_version_wins(leader, followers, key):
    with ThreadPoolExecutor(20) as clients:
        receipts = clients.map(lambda value: write(leader, key, value), range(20))
    values = {receipt["version"]: value for value, receipt in enumerate(receipts)}
    assert len(values) == 20, "Each write gets a version of its own."
    wait_for_value([leader, *followers], key, values[max(values)])


def test_a_write_that_misses_its_quorum_does_not_succeed(leader, followers, quorum, key):
    query, needed = f"timeout_ms={get(f'{leader}/config')['max_delay_ms'] + 300:.0f}", quorum
    if quorum == 0:  # That quorum cannot be missed, but `w` lets a write wait for more followers.
        query, needed = f"{query}&w=1", 1
    held_back = followers[needed - 1 :]  # They drop the leader's writes, which leaves one follower too few.
    try:
        for follower in held_back:
            assert http("PATCH", f"{follower}/config", {"held_back": True})[0] == 200
        status, problem = http("POST", f"{leader}/set?{query}", {"key": key, "value": 1})
    finally:
        for follower in held_back:
            http("PATCH", f"{follower}/config", {"held_back": False})
    assert (status, problem["outcome"]) == (504, "unknown" if quorum else "committed")
    assert problem["acks"] < problem["required_quorum"] == needed

    # The outcome was unknown because the leader keeps sending the write, which now commits after all.
    wait_until(lambda: get(f"{leader}/writes/{problem['version']}")["state"] == "committed", "the write commits")
    assert get(f"{leader}/get/{key}")["version"] == problem["version"]
    wait_for_value(followers, key, 1)


def test_all_replicas_are_equal_in_the_end(leader, followers, key):
    with ThreadPoolExecutor(20) as clients:
        list(clients.map(lambda number: write(leader, f"{key}-{number % 10}", number), range(100)))
    expected = replica(leader, key)
    assert len(expected) == 10
    wait_until(lambda: all(replica(follower, key) == expected for follower in followers), "all replicas are equal")


# --- the cluster under test: pytest passes each fixture to the tests that have an argument of its name ---


@pytest.fixture(scope="module")
def urls(request):
    """The URLs of one or more nodes. Any node will do, because the leader changes at a failover."""
    if given := request.config.getoption("--url"):
        with stopping_between_tests(request.session):
            yield [url.rstrip("/") if "://" in url else f"http://{url}" for url in given.split(",")]
    else:
        from retinue import LocalCluster

        with LocalCluster(6, write_quorum=3, min_delay_ms=0, max_delay_ms=50) as cluster:
            yield [cluster.url]


@contextmanager
def stopping_between_tests(session):
    """Let Ctrl-C end the run only after the current test, which first undoes its changes to the cluster."""

    def stop(*_):
        session.shouldstop = "the remaining tests did not run"

    numbers = [number for number in signal.Signals if number.name in ("SIGINT", "SIGTERM", "SIGHUP")]
    handlers = {number: signal.signal(number, stop) for number in numbers if signal.getsignal(number) != signal.SIG_IGN}
    yield
    for number, handler in handlers.items():
        signal.signal(number, handler)


def reported_addresses(status):
    """Pairs of a name and a URL. In Compose, each node has one URL for the host and one for other containers."""
    pairs = [(status["leader"], status["leader_url"])]
    pairs += [(each["name"], each["link"]["advertise_url"]) for each in status["followers"] if each["link"]]
    pairs += [(each["name"], each["url"]) for each in status["members"]]
    return [(name, url) for name, url in pairs if url]


def find_nodes(urls):
    """The status of each node by its name. Its field `url` is the first address at which the node has responded."""
    nodes, errors = {}, []
    candidates = [("", url) for url in urls]
    for name, url in candidates:  # The list grows by the addresses that the nodes report.
        if name in nodes:
            continue
        try:
            status = get(f"{url}/status", timeout_s=5)
            if all(node["cluster_id"] == status["cluster_id"] for node in nodes.values()):
                candidates += [each for each in reported_addresses(status) if each not in candidates]
                nodes.setdefault(status["node"], status | {"url": url})
        except (OSError, HTTPException, ValueError, KeyError, AssertionError) as error:
            errors.append(error)
    assert nodes, str(errors[0])
    return nodes


def steady_nodes(urls):
    """The URLs of the leader and then of the followers that it reaches; None while the leader is changing."""
    nodes = find_nodes(urls)
    leader = next((node for node in nodes.values() if node["writable"]), None)
    if leader is None or any(node.get("will_return") for node in nodes.values()):
        return None
    reached = [each["name"] for each in leader["followers"] if each["state"] != "unreachable"]
    if len(reached) < len(nodes) - 1 and leader["leader_since_s"] < 5:
        return None
    return [leader["url"], *(nodes[name]["url"] for name in reached if name in nodes)]


@pytest.fixture(scope="module")
def cluster(urls):
    try:
        return wait_until(lambda: steady_nodes(urls), "a leader responds and takes writes")
    except AssertionError as error:
        pytest.exit(
            f"No usable cluster responds at --url {','.join(urls)} ({str(error).splitlines()[0]}). Start one with "
            "`./run.sh start` or `docker compose up -d --wait`, or leave out --url."
        )


@pytest.fixture
def leader(cluster):
    return cluster[0]


@pytest.fixture
def followers(cluster):
    """The URLs of the followers that the leader's writes reach."""
    return [url for url in cluster[1:] if not get(f"{url}/config")["held_back"]]


@pytest.fixture
def quorum(leader):
    return get(f"{leader}/config")["write_quorum"]


@pytest.fixture
def key(leader):
    """A new key. All keys that begin with it are deleted after the test."""
    key = f"integration-{uuid.uuid4().hex}"
    yield key
    if deletes := [{"key": each, "delete": True} for each in replica(leader, key)]:
        assert http("POST", f"{leader}/batch", {"writes": deletes})[0] == 200


# --- running this file alone, without the packages and the settings of the other tests ---


class Standalone:
    def pytest_addoption(self, parser):
        parser.addoption("--url", help="one or more nodes of a running cluster, separated by commas")

    def pytest_configure(self, config):
        config.addinivalue_line("markers", "main: a tier of the project's tests")
        config.args = config.option.file_or_dir or [__file__]


if __name__ == "__main__":
    os.environ["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
    alone = ["--noconftest", f"--config-file={os.devnull}", f"--rootdir={Path(__file__).parents[1]}"]
    sys.exit(pytest.main([*alone, "--verbose", "--no-header", *sys.argv[1:]], plugins=[Standalone()]))
