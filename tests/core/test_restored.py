"""The core in a restored cluster: one node begins with the data, at a version of some 10^15."""

import uuid

import msgspec
import pytest

from retinue.core.entries import Configuration, Row, Slice
from retinue.core.events import Install, Outcome, Reason, Result, SaveState
from retinue.core.messages import Snapshot
from retinue.core.origin import base_version, restored_cluster_id, successor_id, supersedes
from retinue.core.progress import Progress
from retinue.core.replica import Limits
from retinue.node.refusals import takeover_error
from retinue.node.storage.memory import MemoryStore
from tests.core.cluster import Cluster
from tests.core.parts import F1, F2, L

BASE = 1_800_000_000_000_000


@pytest.mark.parametrize("failover_ms", [0, 1000])
def test_blank_followers_do_not_lead_without_the_restored_state(failover_ms: int) -> None:
    cluster = Cluster(followers=2, write_quorum=1, limits=Limits(failover_ms=failover_ms), bootstrapped=False)
    hard = msgspec.structs.replace(
        cluster.disks[L].load().hard,
        name=L,
        nodes=3,
        cluster_id=restored_cluster_id(BASE, "0" * 32),
        promised=1,
        trusted=BASE,
        floor=BASE,
        configuration=Configuration(1),
        voter=True,
        bootstrapped=True,
    )
    cluster.disks[L].commit([Install(BASE, [Slice({"k": Row(BASE, 0, b"saved")})]), SaveState(hard)])
    cluster.hold(lambda _sender, _to, message: isinstance(message, Snapshot))
    cluster.start(F1, F2)
    cluster.start(L, lead=True)
    cluster.run()
    assert [(cluster[name].voter, cluster[name].log.trusted) for name in (F1, F2)] == [(True, 0)] * 2
    cluster.stop(L)
    cluster.lose()
    cluster.promote(F1)
    cluster.advance(100, 50)
    assert cluster[F1].leadership is cluster[F2].leadership is None
    timeout = Result(Outcome.UNKNOWN, Reason.TIMEOUT, acks=2, required=2)
    advice = takeover_error(timeout, F1, cluster[F1].takeover).detail
    assert "Start the node on which the backup was restored" in advice
    cluster.start(L, lead=True)
    cluster.advance(100, 50)
    assert any(cluster[name].serving for name in cluster.names)
    assert [cluster.value(name) for name in cluster.names] == [b"saved"] * 3


def test_the_jump_to_the_base_version_does_not_visit_each_version() -> None:
    progress = Progress(F1)
    assert progress.acknowledge([BASE + 2], BASE, decided=BASE) == [BASE + 2]
    MemoryStore().install(Install(BASE, []))


def test_a_recovered_cluster_supersedes_its_predecessors_and_no_other_cluster():
    first = uuid.uuid4().hex
    second = successor_id(first, 5000, uuid.uuid4().hex)
    third = successor_id(second, 9000, uuid.uuid4().hex)
    restored = restored_cluster_id(20_000, uuid.uuid4().hex)
    ids = ["", first, second, third, restored]

    assert {(new, old) for new in ids for old in ids if supersedes(new, old)} == {
        (second, first),
        (third, first),
        (third, second),
    }
    assert (base_version(second), base_version(third)) == (5000, 9000)
