"""Freshness: when a follower knows that it is seconds behind its leader."""

import itertools

import msgspec
import pytest

from retinue.core.events import DiskLow, Paced, Received
from retinue.core.messages import Append, Heartbeat
from tests.core.cluster import Cluster
from tests.core.parts import F1, F5, L, write

CALL_IDS = itertools.count(1)


def is_stale(cluster, name=F5):
    return cluster[name].freshness.is_stale(cluster.now)


def running():
    cluster = Cluster()
    cluster.advance(100, times=2)
    assert not is_stale(cluster)
    return cluster


def keep_writing(cluster, seconds, delay_ms, kind=object):
    """Write ten times a second. The messages of this kind take `delay_ms` to F5. Returns when F5 was stale, in s."""
    cluster.hold(lambda sender, to, message: to == F5 and isinstance(message, kind))
    on_the_way, stale_at = [], []
    for tenth in range(10 * seconds):
        cluster.propose(write(next(CALL_IDS)))
        cluster.advance(100)
        on_the_way += [(cluster.now + delay_ms, message) for _, _, message in cluster.held]
        cluster.held.clear()
        while on_the_way and on_the_way[0][0] <= cluster.now:
            cluster.handle(F5, Received(L, on_the_way.pop(0)[1]))
        stale_at += [tenth / 10] * is_stale(cluster)
        assert not is_stale(cluster, F1)
    cluster.held += [(L, F5, message) for _, message in on_the_way]
    return stale_at


@pytest.mark.parametrize("kind", [object, Append])
def test_a_follower_is_stale_as_long_as_its_entries_are_late_even_if_they_arrive_steadily(kind):
    cluster = running()
    stale_at = keep_writing(cluster, 20, 6000, kind)
    assert 1.5 < stale_at[0] < 2.5
    assert len(stale_at) == round(10 * (20 - stale_at[0]))
    cluster.release()
    cluster.advance(100)
    assert not is_stale(cluster)


def test_a_distant_follower_is_not_stale():
    assert keep_writing(running(), 10, 700) == []


def test_a_simulated_delay_makes_no_follower_stale():
    cluster = running()
    for name in L, F5:
        cluster.handle(name, Paced(6200.0))
    assert keep_writing(cluster, 30, 5000, Append) == []


def test_a_long_step_of_the_leader_makes_no_follower_stale():
    cluster = running()
    cluster.now += 5000
    assert is_stale(cluster)
    cluster.announce(L, cluster[L].long_steps.announcement(cluster.now))
    cluster.run()
    assert not is_stale(cluster)


def test_the_heartbeats_of_a_leader_that_cannot_write_prove_nothing():
    cluster = running()
    cluster.handle(L, DiskLow(True))
    cluster.advance(100, times=50)
    assert is_stale(cluster)


def hear(cluster, passed_ms, **fields):
    beat = next(message for _, _, message in cluster.delivered if isinstance(message, Heartbeat))
    cluster.now += passed_ms
    cluster.handle(F5, Received(L, msgspec.structs.replace(beat, **fields)))
    assert not is_stale(cluster)


def test_a_follower_is_not_stale_after_the_leaders_clock_has_stood_still():
    cluster = running()
    hear(cluster, 9000, sent_ms=300)
    for number in range(1, 10):
        hear(cluster, 1000, sent_ms=300 + 1000 * number, follows_entries=True)


def test_a_slower_clock_of_a_busy_leader_makes_no_follower_stale():
    cluster = running()
    for number in range(1, 3000):
        hear(cluster, 1000, sent_ms=200 + 995 * number, follows_entries=True)


def test_the_heartbeats_of_an_earlier_release_count_as_new():
    cluster = running()
    for _ in range(10):
        hear(cluster, 1000, sent_ms=0)
