"""The order of blocking commands and the pipelines that wake them."""

from types import SimpleNamespace

import pytest

from retinue.core.keyspace.collection import LIST
from retinue.node.writes.batch import FULL_BYTES
from retinue.node.writes.commands import Lane
from retinue.node.writes.host import flag_request
from retinue.node.writes.waiters import Found
from tests.core.cluster import Cluster
from tests.core.parts import L
from tests.node.writes.test_executor import TIMEOUT_MS, Harness, one_element, put
from tests.node.writes.test_pop_receipts import keys_of_entries
from tests.server.resp.conftest import connect  # noqa: F401 - fixture
from tests.server.resp.execution.test_blocking import three  # noqa: F401 - fixture
from tests.server.resp.serving import encoded
from tests.waiting import wait_until


@pytest.fixture
def harness():
    harness = Harness(cluster := Cluster())
    cluster.handle(L, flag_request(cluster[L], 1, cluster.now + TIMEOUT_MS))
    cluster.run()
    return harness


def test_a_push_wakes_no_pop_while_the_pop_receipts_are_drained(harness):
    attempts = []
    pop = SimpleNamespace(is_abandoned=False, attempt=attempts.append, end=lambda result: None)
    harness.executor.waiters.begin(Lane(), pop, "worker", ["jobs"], LIST).is_pop = True
    harness.run_pass()
    harness.executor.pop_receipts.is_stopping = True
    harness.submit(put("jobs", one_element()))
    harness.run_pass()
    assert len(attempts) == 1


def test_a_pipeline_does_not_pass_the_waiter_that_it_has_woken(harness):
    """The waiter has to wait for a write of its other key, and then fills its entry. Versions commit in any order."""
    pop = SimpleNamespace(is_abandoned=False, end=lambda result: None)
    pop.attempt = lambda state: state.get("jobs") and Found(["jobs"], [("jobs", "x" * FULL_BYTES)])
    harness.executor.waiters.begin(Lane(), pop, "worker", ["jobs", "other"], LIST)
    harness.run_pass()

    harness.separates_writes = True
    harness.submit(put("other"))
    harness.submit(put("jobs", one_element()), put("marker"))
    assert [keys_of_entries(harness) for _ in range(3)] == [[{"other"}, {"jobs"}], [{"jobs"}], [{"marker"}]]


@pytest.mark.parametrize("is_added_during_commit", [False, True])
def test_a_new_consumer_keeps_its_place_while_it_is_committed(three, connect, is_added_during_commit):  # noqa: F811
    leader = three.leader
    first, second, producer = [connect(leader) for _ in range(3)]
    assert producer("XGROUP", "CREATE", "s", "g", 0, "MKSTREAM") == b"+OK"
    assert producer("XGROUP", "CREATECONSUMER", "s", "g", "second") == b":1"
    with three.holding_back():
        version = leader.last_version
        first.send(encoded("XREADGROUP", "GROUP", "g", "first", "BLOCK", 0, "STREAMS", "s", ">"))
        wait_until(lambda: leader.last_version > version)
        second.send(encoded("XREADGROUP", "GROUP", "g", "second", "BLOCK", 0, "STREAMS", "s", ">"))
        wait_until(lambda: leader.resp.calls["xreadgroup"] == 2)
        if is_added_during_commit:
            producer.send(encoded("XADD", "s", 1, "f", "v"))
            wait_until(lambda: leader.resp.calls["xadd"] == 1)
    if not is_added_during_commit:
        wait_until(lambda: len(leader.node.executor.waiters.get("s", ())) == 2)
        producer.send(encoded("XADD", "s", 1, "f", "v"))
    assert producer.reply() == b"$3\r\n1-0\r\n"
    assert b"first" in producer("XPENDING", "s", "g")
