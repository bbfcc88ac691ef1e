"""When the executor removes a pop receipt, and what that costs other writes."""

from types import SimpleNamespace

import pytest

from retinue.core.events import Proposed
from retinue.core.keyspace.collection import LIST
from retinue.core.keyspace.names import POP_RECEIPTS_NAME
from retinue.node.writes.batch import FULL_BYTES
from retinue.node.writes.commands import Lane
from retinue.node.writes.host import flag_request
from retinue.node.writes.pop_receipts import Popped
from retinue.node.writes.waiters import Found
from tests.core.cluster import Cluster
from tests.core.parts import F1, L
from tests.node.writes.test_executor import TIMEOUT_MS, Harness, incr, one_element, put


def begin_pop(harness, element=b"a"):
    def attempt(state):
        return state.get("q") and Found(["q"], [("q", None)], Popped("q", LIST, [element]))

    pop = SimpleNamespace(is_abandoned=False, attempt=attempt, end=lambda result: None)
    harness.executor.waiters.begin(Lane(), pop, "worker", ["q"], LIST)


def keys_of_entries(harness):
    return [{key for key, _ in entry} for entry in harness.run_pass()]


@pytest.fixture
def harness():
    """A worker has emptied the queue, and holds a pop receipt."""
    harness = Harness(cluster := Cluster())
    cluster.handle(L, flag_request(cluster[L], 1, cluster.now + TIMEOUT_MS))
    cluster.run()
    harness.submit(put("q", one_element()))
    begin_pop(harness)
    harness.run_pass()
    assert cluster[L].log.has_pop_receipts
    return harness


@pytest.mark.parametrize("is_fast", [False, True])
def test_a_drop_joins_the_next_entry_and_nobody_lingers_for_it(harness, is_fast):
    begin_pop(harness)
    assert harness.run_pass() == []
    harness.fast("n") if is_fast else harness.submit(incr("n"))
    assert keys_of_entries(harness) == [{"n", POP_RECEIPTS_NAME}]
    assert not harness.cluster[L].log.has_pop_receipts
    assert (harness.timers, harness.executor.queue.pending) == ([], 0)


def test_without_another_write_a_drop_waits_for_a_tick(harness):
    begin_pop(harness)
    assert harness.run_pass() == []
    assert harness.executor.pop_receipts.is_busy, "else the node would stop ticking"
    harness.executor.tick()
    assert keys_of_entries(harness) == [{POP_RECEIPTS_NAME}]
    assert not harness.executor.pop_receipts.is_busy


def test_a_pop_that_fills_its_entry_still_replaces_the_last_pop_receipt(harness):
    (first,) = harness.executor.pop_receipts.inherited()
    harness.submit(put("q", one_element()))
    harness.run_pass()
    begin_pop(harness, bytes(FULL_BYTES))
    assert len(harness.run_pass()) == 1
    (second,) = harness.executor.pop_receipts.inherited()
    assert second != first


def test_elements_are_given_back_without_a_tick(harness):
    harness.executor.pop_receipts.give_back(*harness.executor.pop_receipts.inherited())
    assert keys_of_entries(harness) == [{"q", POP_RECEIPTS_NAME}]


@pytest.mark.parametrize("is_committed", [False, True])
def test_a_result_that_arrives_after_the_leadership_leaves_the_pop_receipt_to_the_next_leader(harness, is_committed):
    cluster = harness.cluster
    harness.submit(put("q", one_element()))
    harness.run_pass()
    begin_pop(harness)
    cluster.handle(L, Proposed(harness.executor.take()[0]))
    if is_committed:
        cluster.run()
    else:
        cluster.lose()
    cluster.cut(L)
    cluster.promote(F1)
    cluster.advance(100, times=20)
    cluster.heal()
    cluster.redial()
    cluster.advance(100, times=5)
    assert not cluster[L].serving
    assert not harness.executor.pop_receipts.is_busy
    harness.deliver()
    assert not harness.executor.queue.pending
    assert not harness.executor.pop_receipts.is_busy, "else the follower would tick forever"
