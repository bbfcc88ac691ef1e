"""Default reads leave a node that has lost its leader: real processes, with TLS and tokens."""

import asyncio

import pytest

from retinue import LocalCluster
from retinue.cli import main
from retinue.client.blocking import call
from retinue.errors import KeyNotFound
from retinue.http.fast_path import HEAD_BYTES
from tests.tls.encrypted import application_url
from tests.waiting import wait_until

pytestmark = pytest.mark.main


@pytest.fixture
def cluster():
    with LocalCluster(3, tls=True, require_token=True) as started:
        yield started


def marks(cluster, node):
    """The header of a value, an absent key and a listing, on the fast path and through uvicorn."""
    access = {"token": cluster.token, "ca": cluster.ca_file}
    return {
        call(node.url, "GET", path, headers=headers, **access).headers.get("retinue-stale")
        for path in ("/kv/color", "/kv/absent", "/kv")
        for headers in ({}, {"X-Padding": "x" * HEAD_BYTES})
    }


def test_reads_leave_an_isolated_leader_and_use_it_when_it_is_the_last_node(cluster):
    first, *others = cluster.nodes
    reader, async_reader = cluster.client(retry=False), cluster.async_client()
    cluster.client().batch({"session": "ada", "color": "blue"})
    assert reader.get("session").value == asyncio.run(async_reader.get("session")).value == "ada"
    assert marks(cluster, first) == {None}

    cluster.isolate(first)
    cluster.wait_for_leader().client().delete("session")
    wait_until(lambda: reader.get("session") is None, timeout_s=5)
    assert asyncio.run(async_reader.get("session")) is None
    assert [item.key for item in cluster.client().scan()] == ["color"]
    assert main(["get", "session", "--url", application_url(cluster).with_token()]) == KeyNotFound.exit_code
    assert cluster.client().get("session", read="local").value == "ada"
    assert marks(cluster, first) == {"true"}

    first.kill()
    first.start()
    assert marks(cluster, first) == {"true"}
    for node in others:
        node.kill()
    assert cluster.client(retry=False).get("color").value == "blue"
