"""SIGTERM on a leader under load, and what the others then report."""

import pytest

from retinue import cli
from retinue.lab.histories.history import Operation, OperationOutcome
from tests.clusters import StartCluster
from tests.system.cluster.verification import led, status, verify
from tests.system.cluster.workload import Load
from tests.waiting import wait_until


@pytest.mark.main
def test_a_leader_transfers_the_leadership_before_it_stops(
    start_cluster: StartCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    cluster = start_cluster(2, write_quorum="majority", leader_returns=False, failover_ms="1m")
    whole = {"writes": 1, "elections": 1, "writes_now": 1, "elections_now": 1, "warning": None}
    wait_until(lambda: [each["state"] for each in status(cluster, "leader")["followers"]] == ["live", "live"])
    assert status(cluster, "leader")["failures_survivable"] == whole
    history: list[Operation] = []
    with Load(cluster, history, "load", retry_s=3) as load:
        load.wait_for_writes(50)
        cluster.stop(["leader"])
        load.wait_for_writes(50)
    successor = led(cluster)
    assert "transferred" in status(cluster, successor)["leader_reason"]
    assert [op for op in history if op.outcome is OperationOutcome.UNKNOWN] == []

    wait_until(lambda: "refused" in "".join(status(cluster, successor)["link_problems"]))
    assert cli.main(["status", "--url", cluster.url(successor)]) == 0
    shown = capsys.readouterr().out
    assert "failures survivable: none now; with all nodes up, any one node" in shown
    assert "Bring back leader." in shown
    assert f"The link to leader at 127.0.0.1:{cluster.ports[0] + 1000} is down. No connection" in shown
    cluster.start(["leader"])
    verify(cluster, history)
