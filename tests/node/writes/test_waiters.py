"""The order of blocking commands and the pipelines that wake them."""

from types import SimpleNamespace

from retinue.core.collection import LIST
from retinue.node.writes.batch import FULL_BYTES
from retinue.node.writes.commands import Lane
from retinue.node.writes.host import flag_request
from retinue.node.writes.waiters import Found
from tests.core.cluster import Cluster
from tests.core.parts import L
from tests.node.writes.test_executor import TIMEOUT_MS, Harness, one_element, put
from tests.node.writes.test_pop_receipts import keys_of_entries


def test_a_pipeline_does_not_pass_the_waiter_that_it_has_woken():
    """The waiter has to wait for a write of its other key, and then fills its entry. Versions commit in any order."""
    harness = Harness(cluster := Cluster())
    cluster.step(L, flag_request(cluster[L], 1, cluster.now + TIMEOUT_MS))
    cluster.run()
    pop = SimpleNamespace(is_abandoned=False, end=lambda result: None)
    pop.attempt = lambda state: state.get("jobs") and Found(["jobs"], [("jobs", "x" * FULL_BYTES)])
    harness.executor.waiters.begin(Lane(), pop, "worker", ["jobs", "other"], LIST)
    harness.step()

    harness.separates_writes = True
    harness.submit(put("other"))
    harness.submit(put("jobs", one_element()), put("marker"))
    assert [keys_of_entries(harness) for _ in range(3)] == [[{"other"}, {"jobs"}], [{"jobs"}], [{"marker"}]]
