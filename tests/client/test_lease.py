"""The lock protocol when responses are lost or late: its requests go to a real node, through a faulty transport."""

import asyncio
import math
import time
from contextlib import closing

import pytest

from retinue.client.blocking_pool import Connections
from retinue.client.exchange import Request, ResponseLost
from retinue.client.lease import LockLease, Pause
from retinue.client.router import Router
from retinue.errors import LockError, QuorumTimeout
from tests.waiting import wait_until


def new_lease(leader, ttl_s=600, retry=True):
    return LockLease(Router(leader.http.url, has_token=False, timeout_s=20, retry=retry), "job", ttl_s, lambda: False)


def run(flow, *faults):
    """Perform the flow. Each of `faults` is called after one request has been served, and may lose its response."""
    faults = list(faults)
    with closing(Connections()) as connections:
        try:
            action = next(flow)
            while True:
                if isinstance(action, Pause):
                    action = flow.send(time.sleep(action.duration_s))
                    continue
                assert isinstance(action, Request)
                response = connections.send(action)
                try:
                    if faults:
                        faults.pop(0)()
                except ResponseLost as lost:
                    action = flow.throw(lost)
                else:
                    action = flow.send(response)
        except StopIteration as end:
            return end.value


def lose():
    raise ResponseLost("lost")


def is_free(leader):
    return leader("GET", "/kv/job").status == 404


def test_an_acquisition_whose_response_was_lost_is_held(leader):
    lease, before = new_lease(leader), leader.last_version
    assert run(lease.acquire(0), lose, lose)
    assert (lease.fencing_token, lease.loss()) == (before + 1, "")


def test_a_refusal_whose_response_was_lost_is_no_error(leader):
    leader("PUT", "/kv/job", b"another")
    assert run(new_lease(leader).acquire(0), lose) is False


def test_a_grant_that_arrives_after_its_expiry_does_not_count(leader):
    def overtake():
        wait_until(lambda: is_free(leader))
        leader("PUT", "/kv/job", b"another")

    assert run(new_lease(leader, 0.05).acquire(0), overtake) is False


def test_a_ttl_below_the_round_trip_is_an_error(leader):
    with pytest.raises(LockError, match="raise its ttl"):
        run(new_lease(leader, 0.01).acquire(math.inf), *[lambda: wait_until(lambda: is_free(leader))] * 6)


def test_an_acquisition_in_doubt_is_undone(leader):
    lease = new_lease(leader, retry=False)
    with pytest.raises(QuorumTimeout):
        run(lease.acquire(0), lose)
    assert not is_free(leader)
    run(lease.abandon())
    assert is_free(leader)


@pytest.mark.parametrize("is_resolved", [True, False])
def test_a_renewal_in_doubt_neither_loses_nor_leaks_the_lock(leader, pass_time, is_resolved):
    lease = new_lease(leader, retry=False)
    assert run(lease.acquire(0))
    pass_time(200)

    def end_and_lose():
        lease.try_end()
        lose()

    assert run(lease.keep(), lose, lease.try_end if is_resolved else end_and_lose) is False
    run(lease.release())
    assert (lease.loss(), is_free(leader)) == ("", True)


def test_a_second_keeper_continues_a_renewal_that_was_cancelled(leader, pass_time):
    lease = new_lease(leader)
    assert run(lease.acquire(0))
    pass_time(200)

    def cancel():
        raise asyncio.CancelledError

    with pytest.raises(asyncio.CancelledError):
        run(lease.keep(), cancel)
    served = []
    run(lease.keep(lambda: not served), lambda: served.append(True))
    assert lease.loss() == ""


def test_a_release_whose_response_was_lost_spares_the_next_holder(leader):
    lease = new_lease(leader)
    assert run(lease.acquire(0))
    assert lease.try_end()
    run(lease.release(), lambda: leader("PUT", "/kv/job", b"another") and lose())
    assert (lease.loss(), leader("GET", "/kv/job").json()["value"]) == ("", "another")
